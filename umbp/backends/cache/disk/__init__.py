# SPDX-License-Identifier: Apache-2.0
"""The disk below a pool of host memory.

From the top: ``tier`` (loads and deadlines), ``writer`` (all changes, on one thread), ``store`` and
``gaps`` (free space), ``index`` (lookups and the order of eviction), ``segments`` (file I/O),
``formats`` (bytes in files). ``volume`` tries a file system, and ``folder`` finds umbp's directory
on it. ``survey`` says what is there, ``leftovers`` what other users have left, and ``mounts``
whether the volume is missing.

The writer has helpers: ``backlog`` and ``ranks`` (what to write next), ``checker`` (damage),
``retries`` (other errors), ``space`` (the volume's free space), ``budget`` (the drive's wear),
``epochs`` (resets), ``catalog`` (what lookups may find), ``claim`` (other engines), and ``probe``
(an idle disk). ``health`` sums them up.
``depth`` gives a pool of several engines more calls at once, and ``writes`` runs their writes.
"""
