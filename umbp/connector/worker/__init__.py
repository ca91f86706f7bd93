# SPDX-License-Identifier: Apache-2.0
"""What runs in each of vLLM's workers.

It gives jobs to the backend, and reports how they end. Begin with ``side``, which has vLLM's hooks.
Its parts are ``transfers``, ``outbox``, ``keys``, ``epochs``, ``sleep``, ``evictions`` and
``refreshes``. ``layers`` and ``stages`` run overlapped loads, and ``parts`` opens everything.
"""
