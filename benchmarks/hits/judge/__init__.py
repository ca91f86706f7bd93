# SPDX-License-Identifier: Apache-2.0
"""Draws whole set-ups for the clock, and finds those in which umbp is behind.

* ``flags.py`` draws vLLM's flags, and excuses the other fields of its configuration.
* ``setups.py`` draws a family, a backend, sizes, and classes of clients.
* ``clients.py`` plays these clients on the clock's engines.
* ``worker.py`` runs contenders with one version of umbp, and ``versions.py`` starts such workers.
* ``verdict.py`` keeps the runs and compares them.
"""
