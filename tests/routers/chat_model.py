# SPDX-License-Identifier: Apache-2.0
"""A tiny model with a tokenizer and a chat template, which routers need. Each word is a token."""

import json
import random

from tokenizers import Tokenizer, models, pre_tokenizers

from umbp.demo.random_model import make_model

BLOCK_TOKENS = 32
SPECIAL = ["<unk>", "<s>", "</s>"]
ROLES = ["system", "user", "assistant"]
WORDS = [f"w{number}" for number in range(506)]
TEMPLATE = "{% for one in messages %}{{ one.role }} {{ one.content }} {% endfor %}assistant "
CONFIG = {
    "architectures": ["LlamaForCausalLM"],
    "model_type": "llama",
    "hidden_size": 64,
    "intermediate_size": 64,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "head_dim": 32,
    "vocab_size": 512,
    "max_position_embeddings": 2048,
    "tie_word_embeddings": False,
    "bos_token_id": 1,
    "eos_token_id": 2,
}


def write_model(folder):
    make_model(folder, CONFIG)
    vocabulary = {word: number for number, word in enumerate([*SPECIAL, *ROLES, *WORDS])}
    tokenizer = Tokenizer(models.WordLevel(vocabulary, unk_token="<unk>"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer.add_special_tokens(SPECIAL)
    tokenizer.save(str(folder / "tokenizer.json"))
    settings = dict(zip(("unk_token", "bos_token", "eos_token"), SPECIAL, strict=True))
    settings |= {"tokenizer_class": "PreTrainedTokenizerFast", "chat_template": TEMPLATE}
    (folder / "tokenizer_config.json").write_text(json.dumps(settings))
    return folder


def words(count, seed):
    return " ".join(random.Random(str(seed)).choices(WORDS, k=count))
