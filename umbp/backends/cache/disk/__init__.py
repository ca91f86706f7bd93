# SPDX-License-Identifier: Apache-2.0
"""The disk below a pool of host memory.

From the top: ``tier`` (loads and deadlines), ``writer`` (all changes, on one thread), ``store``
(free space), ``index`` (lookups and the order of eviction), ``segments`` (file I/O), ``formats``
(bytes in files). ``folder`` finds umbp's place on a volume, and ``survey`` says what is there.

The writer has helpers: ``backlog`` and ``ranks`` (what to write next), ``checker`` (damage),
``retries`` (other errors), ``space`` (a full volume), ``epochs`` (resets), and ``catalog`` (what
lookups may find).
"""
