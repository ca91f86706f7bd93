# SPDX-License-Identifier: Apache-2.0
"""The tests in tests/unit/compat run the files here."""

collect_ignore_glob = ["*"]
