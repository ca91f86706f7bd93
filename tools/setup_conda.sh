#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
# setup_conda.sh PACKAGE PROGRAM: installs conda-forge's PACKAGE in .envs/conda/PACKAGE, unless
# PROGRAM is there or on PATH. Without micromamba, the tests that need the program are skipped.
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)/.envs/conda

if command -v "$2" > /dev/null || [[ -x $root/$1/bin/$2 ]]; then
    exit
elif command -v micromamba > /dev/null; then
    micromamba create --yes --quiet --root-prefix "$root" --prefix "$root/$1" \
        --override-channels --channel conda-forge "$1"
else
    echo "setup: $2 is missing; install micromamba, or conda-forge's $1" >&2
fi
