# SPDX-License-Identifier: Apache-2.0
"""Says what each field of a manifest means, and what to do if it differs between two engines.

If ``MEANINGS`` lacks a field, the meaning of its parent field applies.
``umbp.connector.identity.namespace`` and ``umbp.connector.identity`` make the manifest.
"""

from typing import Final

import attrs


@attrs.frozen
class Meaning:
    """What a field of the manifest or a cause of a miss means, and what a user can do about it."""

    what: str
    advice: str


_SAME_VLLM: Final = "run the same vLLM, with the same options, on the same kind of device"

MEANINGS: Final = {
    "format": Meaning(
        "umbp's format of keys and objects",
        "run the same version of umbp, both with a disk, a store or a shared pool",
    ),
    "key_namespace": Meaning("umbp's option key_namespace", "give both the same key_namespace"),
    "vllm": Meaning("version of vLLM", "run the same version of vLLM"),
    "model": Meaning("the model", "serve the same model from equal files"),
    "model.name": Meaning("value of --model", "give both the same --model, including the path"),
    "model.revision": Meaning("value of --revision", "give both the same --revision"),
    "model.commit": Meaning(
        "commit on the hub that the model was loaded from", "download the same commit for both"
    ),
    "model.dtype": Meaning("data type of the weights", "give both the same --dtype"),
    "model.quantization": Meaning("quantisation method", "give both the same --quantization"),
    "model.quantization_config": Meaning(
        "details of the quantisation", "give both the same quantisation"
    ),
    "model.config": Meaning(
        "fingerprint of the model's configuration, including RoPE",
        "compare config.json of both, --hf-overrides and --rope-scaling",
    ),
    "model.weights": Meaning(
        "fingerprint of the weight files of a local folder",
        "copy the weights again; a folder and a name on a hub always differ",
    ),
    "draft_model": Meaning(
        "the drafter of speculative decoding", "give both the same --speculative-config"
    ),
    "cache_dtype": Meaning("data type of the KV cache", "give both the same --kv-cache-dtype"),
    "hash.algorithm": Meaning(
        "algorithm of the block hashes", "give both the same --prefix-caching-hash-algo"
    ),
    "hash.seed": Meaning(
        "PYTHONHASHSEED, the seed of the block hashes",
        "set PYTHONHASHSEED to one value for both, or for neither",
    ),
    "ranks.tensor": Meaning("tensor parallelism", "give both the same --tensor-parallel-size"),
    "ranks.pipeline": Meaning("pipeline parallelism", "use the same --pipeline-parallel-size"),
    "ranks.decode_context": Meaning(
        "context parallelism of decode", "give both the same --decode-context-parallel-size"
    ),
    "ranks.prefill_context": Meaning(
        "context parallelism of prefill", "give both the same --prefill-context-parallel-size"
    ),
    "ranks.expert": Meaning("expert parallelism", "give both --enable-expert-parallel, or neither"),
    "ranks.one_copy": Meaning(
        "whether all ranks share one copy of each block",
        "give both the same dedup_tp_replicated_kv, and with backend distributed, io_engine_host",
    ),
    "layout": Meaning("vLLM's layout of KV in a block", _SAME_VLLM),
    "writer": Meaning("the code that writes KV into blocks", _SAME_VLLM),
    "writer.runner": Meaning(
        "version of vLLM's model runner", "give both the same VLLM_USE_V2_MODEL_RUNNER"
    ),
    "writer.attention": Meaning("attention backend", "give both the same --attention-backend"),
    "writer.attention_by_kind": Meaning(
        "attention backend for each kind of layer", "give both the same --attention-config"
    ),
    "writer.shuffled": Meaning(
        "whether ROCm's kernels shuffle blocks",
        "give both the same VLLM_ROCM_SHUFFLE_KV_CACHE_LAYOUT",
    ),
    "device": Meaning("kind of device", "run both on the same kind of device"),
    "weights": Meaning(
        "fingerprint of these tensors as loaded", "load the same checkpoint in both"
    ),
    "settings": Meaning("a field of vLLM's configuration", "start both with the same value"),
    "environment": Meaning("a variable of vLLM", "set it to one value for both, or for neither"),
    "platform": Meaning(
        "the device's architecture and FP8 format", "run both on the same kind of device"
    ),
    "attention": Meaning("attention backends and kernel block sizes that vLLM picked", _SAME_VLLM),
    "media": Meaning(
        "a file or library that prepares images and sound", "give both the same version of it"
    ),
    "code": Meaning(
        "fingerprint of the source code of all layers",
        "run the same Python, vLLM, PyTorch, plugins and remote code",
    ),
    "patches": Meaning(
        "fingerprint of the hooks and functions of a plugin or a program",
        "run both with the same plugins",
    ),
    "alone": Meaning(
        "random, because umbp cannot know what the engine computes",
        "follow the warning at the engine's start, or remove object_key_prefix",
    ),
    "layers": Meaning(
        "fingerprint of the layers' classes and methods",
        "run the same Python, vLLM, PyTorch, Transformers and plugins",
    ),
    "plugins": Meaning(
        "a plugin that vLLM has loaded, and its version",
        "install the same plugins in both, or name those to load in VLLM_PLUGINS",
    ),
    "fixes": Meaning(
        "rises with each release of umbp that no longer trusts earlier KV",
        "run the same release of umbp in both",
    ),
    "other_ranks": Meaning(
        "where a rank differs from rank 0", "set up all hosts of an engine alike"
    ),
    "groups": Meaning(
        "KV cache groups: layers, block sizes, shapes",
        "give both the same model and --block-size; with hybrid models, check memory settings, too",
    ),
}


def meaning_of(path: str) -> Meaning:
    while path:
        if path in MEANINGS:
            return MEANINGS[path]
        path = path.rpartition(".")[0]
    return Meaning("", "run the same version of umbp")  # Another version has added the field.
