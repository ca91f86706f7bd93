# SPDX-License-Identifier: Apache-2.0
"""The parts of the ``shared`` backend: a server for a host's pools, and a rank's link to it."""
