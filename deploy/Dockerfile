# syntax=docker/dockerfile:1
# SPDX-License-Identifier: Apache-2.0
#
# vLLM's official image with umbp, and its extra for an S3 store. Build it in the project's folder:
#
#     docker build -f deploy/Dockerfile -t vllm-umbp:0.18.0-vllm0.36.0 .
#
# For AMD GPUs:
#
#     docker build -f deploy/Dockerfile -t vllm-umbp:0.18.0-vllm0.36.0-rocm \
#         --build-arg VLLM_IMAGE=vllm/vllm-openai-rocm:v0.36.0 .
#
# The backends memory and shared need nothing else. The others need MORI, which has no wheel for the
# Python 3.14 of these images. vLLM builds MORI 1.2.4 into its image for ROCm, and `umbp backends`
# in the container shows whether umbp can use it (docs/mori.md).
ARG VLLM_IMAGE=vllm/vllm-openai:v0.36.0

FROM ${VLLM_IMAGE} AS wheel
WORKDIR /src
COPY pyproject.toml README.md LICENSE ./
COPY umbp umbp
COPY dashboards dashboards
COPY deploy deploy
RUN uv build --wheel --out-dir /wheel

FROM ${VLLM_IMAGE}
# The machine that builds may have no GPU and little memory, so the doctor checks a small pool.
RUN --mount=type=bind,from=wheel,source=/wheel,target=/wheel \
    set -- /wheel/*.whl \
    && uv pip install --system --no-cache "${1}[s3]" \
    && umbp doctor --config '{"backend": "memory", "total_capacity_bytes": "256MiB"}'
