# SPDX-License-Identifier: Apache-2.0
"""``umbp serve``: runs a server that engines share, in the foreground. Begin with ``servers``."""
