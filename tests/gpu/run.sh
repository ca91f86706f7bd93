#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
# Runs the tests that need a GPU: tests/gpu/run.sh [arguments of pytest]
#
# With MORI and an NVIDIA GPU, it first builds the HIP runtime on CUDA, with which MORI runs there.
# vLLM, PyTorch, MORI and the libraries that MORI links to must be found already (docs/mori.md).
set -eu
root=$(CDPATH='' cd -- "$(dirname -- "$0")/../.." && pwd)
python=${PYTHON:-python3}

if "$python" -c '
import importlib.util, sys
if importlib.util.find_spec("mori") is None:
    sys.exit(1)
import torch
sys.exit(torch.version.hip is not None or not torch.cuda.device_count())'; then
    make -s -C "$root/native/hip_cuda" OUT=build || echo "run.sh: MORI cannot use the GPU" >&2
    LD_LIBRARY_PATH=$root/native/hip_cuda/build${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}
    export LD_LIBRARY_PATH
fi
PYTHONPATH=$root${PYTHONPATH:+:$PYTHONPATH}
HF_HUB_OFFLINE=1
VLLM_NO_USAGE_STATS=1
export PYTHONPATH HF_HUB_OFFLINE VLLM_NO_USAGE_STATS
cd "$root"
[ $# -gt 0 ] || set -- tests/gpu
if ! "$python" -c 'import pytest_timeout' 2>/dev/null; then
    # Its option in pyproject.toml would be an error.
    set -- -o addopts=--strict-markers -W ignore::pytest.PytestConfigWarning "$@"
fi
exec "$python" -m pytest "$@"
