# SPDX-License-Identifier: Apache-2.0
"""Python runs this in each process that a test starts, because ``conftest.py`` sets the path."""

import lean_vllm
import newer_python

lean_vllm.install()
newer_python.install()
