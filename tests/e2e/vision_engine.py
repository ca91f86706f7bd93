# SPDX-License-Identifier: Apache-2.0
"""A program: a tiny Qwen with ``--video-pruning-rate`` answers prompts with videos and images.

    python vision_engine.py FAMILY FOLDER

It writes ``FOLDER/answers.json``. It needs a new process, because Transformers looks only once for
torchvision, which the project's environments lack.
"""

import importlib.util
import json
import os
import random
import sys
import time
from pathlib import Path
from unittest import mock

from engine import BLOCK_TOKENS, ENVIRONMENT, EngineSettings

SPECIAL = ["<pad>", "<s>", "</s>", "<|vision_start|>", "<|vision_end|>"]
SPECIAL += ["<|image_pad|>", "<|video_pad|>"]

# A number is so many tokens of text. Media have their frames, rows and columns of tokens.
VIDEO, WIDE, TALL = (16, 5, 5), (4, 7), (7, 4)
PROMPTS = {
    "text": [130],
    "video": [70, VIDEO, 50],
    "video at a block's start": [2 * BLOCK_TOKENS - 1, VIDEO, 50],
    "wide image": [40, WIDE, 70],
    "tall image": [40, TALL, 70],
    "two images": [70, WIDE, 20, WIDE, 50],
    "image and video": [70, WIDE, 20, VIDEO, 50],
}
_TORCHVISION = """
import sys
from unittest import mock

__version__ = "0.28.0"
stub = mock.MagicMock(resize=lambda pixels, *_, **__: pixels, grayscale_to_rgb=lambda one: one)
io = transforms = stub.v2 = stub.functional = stub
for name in "io transforms transforms.functional transforms.v2 transforms.v2.functional".split():
    sys.modules[f"torchvision.{name}"] = stub
"""


def stand_in_for_torchvision(folder):
    """All media have their final size, so only imports need it."""
    if importlib.util.find_spec("torchvision") is None:
        (folder / "torchvision.py").write_text(_TORCHVISION)
        (info := folder / "torchvision-0.28.0.dist-info").mkdir()
        (info / "METADATA").write_text("Name: torchvision\nVersion: 0.28.0\n")
        sys.path.append(str(folder))
        os.environ["PYTHONPATH"] = os.pathsep.join(sys.path)


def stand_in_for_kernel():
    """An older CPU build lacks the kernel that copies a step's positions."""
    import torch
    from vllm.platforms import current_platform

    def copy_positions(positions, laid_out, deltas, requests, *lengths):
        starts, prompt_tokens, computed = lengths
        for row, request in enumerate(requests.tolist()):
            step = slice(int(starts[row]), int(starts[row + 1]))
            tokens = int(computed[request]) + torch.arange(step.stop - step.start)
            if computed[request] < prompt_tokens[request]:
                positions[:, step] = laid_out[3 * request : 3 * request + 3, tokens]
            else:
                positions[:, step] = tokens + int(deltas[request])

    current_platform.import_kernels()
    if not hasattr(torch.ops._C, "prepare_mrope_positions_cpu"):
        torch.ops._C.prepare_mrope_positions_cpu = copy_positions


def write_model(family, folder):
    """Returns the pixels on each side of a token."""
    import tokenizers
    import torch
    import transformers

    from umbp.demo.random_model import weight_deviation

    names = SPECIAL + [chr(code) for code in range(32, 160 - len(SPECIAL))]
    plain = tokenizers.Tokenizer(
        tokenizers.models.BPE({one: at for at, one in enumerate(names)}, [])
    )
    plain.add_special_tokens(SPECIAL)
    tokenizer = transformers.PreTrainedTokenizerFast(
        tokenizer_object=plain, pad_token="<pad>", eos_token="</s>"
    )
    rope = {"rope_type": "default", "rope_theta": 10000.0, "mrope_section": [6, 5, 5]}
    text = {"hidden_size": 128, "intermediate_size": 256, "num_hidden_layers": 2}
    text |= {"num_attention_heads": 4, "num_key_value_heads": 2, "vocab_size": len(names)}
    text |= {"bos_token_id": 1, "eos_token_id": 2, "rope_parameters": rope}
    encoder = {"depth": 1, "hidden_size": 64, "intermediate_size": 64, "num_heads": 2}
    encoder |= {"out_hidden_size": 128}
    if family == "Qwen2_5_VL":
        patch, videos = 14, transformers.Qwen2VLVideoProcessor
        encoder |= {"fullatt_block_indexes": [0], "tokens_per_second": 2}
    else:
        patch, videos = 16, transformers.Qwen3VLVideoProcessor
        encoder |= {"deepstack_visual_indexes": [0], "num_position_embeddings": 64}
        text["head_dim"], rope["mrope_interleaved"] = 32, True
    ids = {"vision_start_token_id": 3, "vision_end_token_id": 4}
    ids |= {"image_token_id": 5, "video_token_id": 6}
    config = getattr(transformers, f"{family}Config")(
        text_config=text, vision_config=encoder, **ids
    )
    torch.manual_seed(0)
    model = getattr(transformers, f"{family}ForConditionalGeneration")(config)
    for name, weight in model.named_parameters():
        if weight.dim() > 1:
            weight.data.normal_(std=weight_deviation(name, weight[0].numel()))
    model.save_pretrained(folder)
    sizes = {"patch_size": patch, "size": {"shortest_edge": 1 << 10, "longest_edge": 1 << 19}}
    getattr(transformers, f"{family}Processor")(
        image_processor=transformers.Qwen2VLImageProcessor(**sizes),
        video_processor=videos(**sizes),
        tokenizer=tokenizer,
    ).save_pretrained(folder)
    return 2 * patch


def request_of(parts, token_pixels, text_seed, media_seed):
    import numpy as np

    words, pixels = random.Random(text_seed), np.random.default_rng(media_seed)
    prompt, media = "", {}
    for part in parts:
        if isinstance(part, int):
            prompt += "".join(words.choices("abcdefghijklmnopqrstuvwxyz", k=part))
            continue
        *frames, rows, columns = part
        shape = (*frames, rows * token_pixels, columns * token_pixels, 3)
        item, kind = pixels.integers(255, size=shape, dtype="uint8"), "video" if frames else "image"
        if frames:
            facts = {"fps": 2.0, "duration": len(item) / 2, "total_num_frames": len(item)}
            facts |= {"frames_indices": list(range(len(item))), "do_sample_frames": False}
            item = item, facts | {"video_backend": "opencv"}
        media.setdefault(kind, []).append(item)
        prompt += f"<|vision_start|><|{kind}_pad|><|vision_end|>"
    return {"prompt": prompt, "multi_modal_data": media}


class VisionEngine:
    def __init__(self, family, folder, **options):
        os.environ.update(ENVIRONMENT, VLLM_ENABLE_V1_MULTIPROCESSING="0")
        stand_in_for_torchvision(folder)
        from vllm import LLM

        stand_in_for_kernel()
        self._token_pixels = write_model(family, folder / "model")
        self.llm = LLM(
            str(folder / "model"),
            kv_transfer_config=EngineSettings(options=options).transfer_config(),
            video_pruning_rate=0.5,
            limit_mm_per_prompt={"video": 1, "image": 2},
            skip_mm_profiling=True,
            enforce_eager=True,
            enable_prefix_caching=True,
            block_size=BLOCK_TOKENS,
            dtype="float32",
            num_gpu_blocks_override=64,
            max_model_len=1024,
            max_num_batched_tokens=1024,
            max_num_seqs=4,
        )
        core = self.llm.llm_engine.engine_core.engine_core
        self._scheduler, runner = core.scheduler, core.model_executor.driver_worker.model_runner
        if hasattr(runner, "is_multimodal_pruning_enabled"):
            runner.is_multimodal_pruning_enabled = True  # The first runner sets it only on a GPU.

    def ask(self, parts, text_seed, media_seed=0, *, keeps_cache=False, **fields):
        """Answers a prompt, by default after emptying vLLM's own cache. ``fields`` change it."""
        from vllm import SamplingParams

        from umbp.connector.vllm_compat.media_hashes import Names

        assert keeps_cache or self.llm.reset_prefix_cache()
        side = self._scheduler.connector.scheduler_side
        side._options.reusable._names = Names()  # Only hits that another engine would get count.
        before = side.counters()["tokens_stored"]
        request = request_of(parts, self._token_pixels, text_seed, media_seed) | fields
        sampling = SamplingParams(temperature=0, max_tokens=12, ignore_eos=True)
        (output,) = self.llm.generate([request], sampling, use_tqdm=False)
        while self._scheduler.has_requests():
            self.llm.llm_engine.step()
            time.sleep(0.001)
        return {
            "tokens": list(output.outputs[0].token_ids),
            "restored": output.num_cached_tokens,
            "stored": side.counters()["tokens_stored"] - before,
        }

    def ask_all(self, **fields):
        return {name: self.ask(parts, name, **fields) for name, parts in PROMPTS.items()}

    def ask_with_name(self, media_seed, **fields):
        """Answers a prompt with the image "photo". vLLM has none of its caches from before."""
        self.llm.reset_mm_cache()
        self.llm.llm_engine.reset_encoder_cache()
        name = {"multi_modal_uuids": {"image": ["photo"]}}
        return self.ask(PROMPTS["wide image"], "named", media_seed, **name | fields)


def main(family, folder):
    engine = VisionEngine(family, folder)
    from umbp.connector.scheduler.reusable import ALL, ReusableKv

    answers = {"first": engine.ask_all(), "again": engine.ask_all()}
    engine.ask_all(keeps_cache=True)
    answers["on the GPU"] = engine.ask_all(keeps_cache=True)
    answers["named"] = [engine.ask_with_name(2, multi_modal_uuids=None, cache_salt="right")]
    answers["named"] += [engine.ask_with_name(seed) for seed in (1, 2, 2)]
    only_name = {"multi_modal_data": {"image": [None]}, "multi_modal_uuids": {"image": ["photo"]}}
    answers["named"].append(engine.ask(PROMPTS["wide image"], "named", **only_name))
    parts = [2 * BLOCK_TOKENS - 1, WIDE, 50]
    answers["another image"] = [engine.ask(parts, "question", seed) for seed in (1, 2)]
    assert engine.llm.reset_prefix_cache(reset_connector=True)
    answers["another image"].append(engine.ask(parts, "question", 2))
    alone = [70, WIDE, 80]
    answers["spoiled image"] = [engine.ask(alone, "chat")]
    assert engine.llm.reset_prefix_cache(reset_connector=True)
    engine.ask([*alone[:2], 40, (3, 3), 20], "chat")
    answers["spoiled image"] += [
        engine.ask(alone, "chat", keeps_cache=one) for one in (True, False)
    ]
    assert engine.llm.reset_prefix_cache(reset_connector=True)
    # As up to 0.12.
    with mock.patch.multiple(ReusableKv, end_tokens=lambda *_: ALL, arrive=lambda *_: None):
        engine.ask([*alone[:2], 40, (3, 3), 20], "chat")
        answers["old image"] = [engine.ask(alone, "chat")]
        engine.ask_all()
        answers["old release"] = engine.ask_all()
    answers["old image"].append(engine.ask(alone, "chat"))
    answers["old KV"] = engine.ask_all()
    (folder / "answers.json").write_text(json.dumps(answers))
    engine.llm.llm_engine.engine_core.shutdown()


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
