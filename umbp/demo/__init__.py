# SPDX-License-Identifier: Apache-2.0
"""``umbp demo``: an engine in this process, its models and its prompt. Begin with ``run``."""
