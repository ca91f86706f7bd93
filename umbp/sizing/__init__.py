# SPDX-License-Identifier: Apache-2.0
"""Replays a log of requests, and finds out how many prompt tokens a pool would restore.

A file passes through these modules in order:

    files     several files as one log
    lines     bytes to lines: compression, encodings, the logs of containers
    records   lines to records: JSON and tables
    vllm_log  the prompts in vLLM's log, with their salts, adapters and images
    prefixes  the time and the pod in front of a line
    pairs     a line of key=value pairs to an object
    objects   JSON to records: JSON in texts, requests in lists
    spans     advice for the files of tracing systems
    fields    the names in a record to the fields of a request
    gen_ai    OpenTelemetry's names for these fields, and what its lengths count
    values    a record to the lengths and ids of a request
    messages  what the messages of requests share
    entries   records to requests, within the ``limits``
    times     the spellings of times
    units     the unit of times that are plain numbers
    order     the order of the requests
    models    the requests of one model
    replicas  the replica that has served each request
    turns     whole prompts from turns that hold only their new tokens
    checks    signs that the log means something else
    reader    all requests, with a key for each block
    routing   the engine of each request
    gpu       hits in vLLM's prefix cache
    replay    hits in a pool of one size, or
    curve     an estimate for all sizes at once
    states    the last three steps for a model with recurrent state or sliding windows
    fleet     these steps for several engines
    forecast  the hits of a deployment, with its disks or a store, and under each routing

Beside these steps, ``load_generators`` knows the fields of AIPerf and inference-perf, ``trimming``
finds clients that drop old messages, ``lives`` finds replicas that start or stop, and
``disk_limits`` limits what a disk delivers.

``run`` is the command ``umbp size``. It reads the ``deployment`` from the engine's configuration,
and makes the ``report``, whose advice on disks is from ``disk_speed`` and ``disk_writes``. That on
a tier that hosts share is from ``store``.
"""

from umbp.sizing.entries import DEFAULT_BLOCK_TOKENS
from umbp.sizing.gpu import gpu_hits
from umbp.sizing.log import Log, LoggedRequest
from umbp.sizing.reader import read_log
from umbp.sizing.replay import UNLIMITED_BYTES, restored_tokens
from umbp.sizing.values import Line

__all__ = [
    "DEFAULT_BLOCK_TOKENS",
    "UNLIMITED_BYTES",
    "Line",
    "Log",
    "LoggedRequest",
    "gpu_hits",
    "read_log",
    "restored_tokens",
]
