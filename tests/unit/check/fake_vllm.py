# SPDX-License-Identifier: Apache-2.0
"""A server with vLLM's routes, a cache of blocks and a pool, whose noise and faults a test sets.

It runs no model. ``tests/e2e/test_check.py`` has the real server.
"""

import asyncio
import contextlib
import json
import random
import re
import threading
from collections import Counter, OrderedDict
from collections.abc import Callable

import attrs
from aiohttp import web

SOURCES = ("local_compute", "local_cache_hit", "external_kv_transfer")


@attrs.frozen
class Request:
    engine: int
    salt: str
    length: int
    hit: int
    restored: int
    is_compared: bool
    restored_answer: int = 0  # How many of the restored tokens are in blocks that answers filled.


@attrs.define(kw_only=True)
class FakeVllm:
    """Sizes are in tokens. ``noise`` and ``fault`` return by how much a ``Request`` is off.

    ``rounding`` returns that for KV that was computed token by token. It gets a number that is the
    same whenever the same tokens are asked.
    """

    block: int = 64
    reported_block: int | None = None
    cache: int = 4096
    reported_cache: int | None = None
    pool: int | None = 1 << 30
    model_tokens: int = 1024
    engines: int = 1
    dropped_blocks: int = 0
    noise: Callable = lambda request: 0.0
    fault: Callable = lambda request: 0.0
    rounding: Callable = lambda number: 0.0
    stores_answers: bool = True
    keeps_answers: bool = True  # With windows, vLLM's own cache does not.
    misses: Callable = lambda engine, tokens: False
    spread: float = 10  # Of the log-probabilities.
    depends_on_kv: bool = True
    honours_salt: bool = True
    has_tokenizer: bool = True
    prefix_caching: bool = True
    of_others: Counter = attrs.field(factory=Counter)  # Comes with each reading of the metrics.
    key: str = ""
    routes: dict = attrs.field(factory=dict)
    requests: list = attrs.field(factory=list)
    _caches: dict = attrs.field(factory=dict)
    _answers: set = attrs.field(factory=set)
    _counts: Counter = attrs.field(factory=Counter)

    async def handle(self, request):
        if self.key and request.headers.get("Authorization") != f"Bearer {self.key}":
            said = f"Unauthorized: {request.headers.get('Authorization')}"
            return web.json_response({"error": said}, status=401)
        if request.path in self.routes:
            return await self.routes[request.path](request)
        if request.path == "/v1/models":
            return web.json_response({"data": [{"id": "fake", "max_model_len": self.model_tokens}]})
        if request.path == "/metrics":
            return web.Response(text=self._metrics())
        if request.path == "/tokenize" and self.has_tokenizer:
            words = re.findall(r"\w+", (await request.json())["prompt"])
            return web.json_response({"tokens": [hash(word) % 50_000 for word in words]})
        if request.path == "/v1/completions":
            engine = int(request.headers.get("X-data-parallel-rank", len(self.requests)))
            body = await request.json()
            events = [self._complete(engine % self.engines, body) for _ in range(body.get("n", 1))]
            return web.Response(text="".join(events))
        return web.json_response({"detail": "Not Found"}, status=404)

    def _metrics(self):
        lines = [
            f'vllm:cache_config_info{{block_size="{self.reported_block or self.block}",'
            f'enable_prefix_caching="{self.prefix_caching}",'
            f'kv_cache_size_tokens="{self.reported_cache or self.cache}"}} 1'
        ]
        self._counts.update({(0, source): count for source, count in self.of_others.items()})
        for engine in range(self.engines):
            for source in SOURCES:
                labels = f'{{engine="{engine}",source="{source}"}}'
                count = self._counts[engine, source]
                lines.append(f"vllm:prompt_tokens_by_source_total{labels} {count}")
            count = self._counts[engine, "local_compute"] if self.pool else 0
            lines.append(f'vllm:external_prefix_cache_queries_total{{engine="{engine}"}} {count}')
        return "\n".join(lines) + "\n"

    def _keys(self, salt, tokens):
        keys = [hash(salt)]
        for end in range(self.block, len(tokens) + 1, self.block):
            keys.append(hash((keys[-1], *tokens[end - self.block : end])))
        return keys[1:]

    def _found(self, where, keys):
        cache = self._caches.setdefault(where, OrderedDict())
        found = next((n for n, key in enumerate(keys) if key not in cache), len(keys))
        return max(0, found - self.dropped_blocks) * self.block

    def _keep(self, where, capacity, keys):
        cache = self._caches[where]
        for key in reversed(keys):
            cache[key] = cache.pop(key, None)
        while len(cache) * self.block > capacity:
            cache.popitem(last=False)

    def _generate(self, prompt, length, off, rounding, has_answer_kv):
        """Each token depends only on those before it, whether they are a prompt or an answer."""
        chance, total, tokens, logprobs = random.Random(len(self.requests)), sum(prompt), [], []
        for place in range(len(prompt), len(prompt) + length):
            model = random.Random(total * 1_000_003 + place if self.depends_on_kv else 0)
            # Short answers are spared, so that only chats show this rounding.
            rounded = rounding if has_answer_kv or len(tokens) > 16 else 0
            scores = {
                token: -self.spread * model.random() + off * chance.choice((-1, 1)) + rounded
                for token in range(5)
            }
            tokens.append(max(scores, key=scores.get))
            logprobs.append({f"token_id:{token}": score for token, score in scores.items()})
            total += tokens[-1]
        return tokens, logprobs

    def _complete(self, engine, body):
        prompt, salt, length = body["prompt"], body["cache_salt"], body["max_tokens"]
        assert len(prompt) + length <= self.model_tokens
        pool, pool_salt = (engine,), self.honours_salt and salt
        hit = self._found(engine, self._keys(salt, prompt[:-1]))
        pool_keys = self._keys(pool_salt, prompt[:-1])
        restored = max(0, self._found(pool, pool_keys) - hit)
        restored *= not self.misses(engine, restored)
        loaded = pool_keys[hit // self.block : (hit + restored) // self.block]
        of_answer = self.block * len(self._answers.intersection(loaded))
        seen = Request(engine, salt, len(prompt), hit, restored, "logprobs" in body, of_answer)
        self.requests.append(seen)
        for source, count in zip(
            SOURCES, (len(prompt) - hit - restored, hit, restored), strict=True
        ):
            self._counts[engine, source] += count
        off = self.noise(seen) + (self.fault(seen) if restored else 0)
        rounding = self.rounding(sum(prompt))
        tokens, logprobs = self._generate(prompt, length, off, rounding, of_answer > 0)

        everything, in_prompt = prompt + tokens[:-1], len(prompt) // self.block
        keys = self._keys(salt, everything if self.keeps_answers else prompt)
        if len(prompt) % self.block == 0 and keys[in_prompt - 1] in self._caches[engine]:
            keys[in_prompt - 1] = object()  # vLLM computes this block again, but a pool has one.
        self._keep(engine, self.cache, keys)
        keys = self._keys(pool_salt, everything if self.stores_answers else prompt)
        self._answers.update(keys[in_prompt:] if length > 16 else ())
        self._keep(pool, self.pool or 0, keys)
        choice = {"token_ids": tokens, "logprobs": {"top_logprobs": logprobs}}
        return f"data: {json.dumps({'choices': [choice]})}\n\n".replace("NaN", "null")

    @contextlib.contextmanager
    def running(self):
        """Yields the server's URL."""
        loop = asyncio.new_event_loop()

        async def start():
            runner = web.ServerRunner(web.Server(self.handle, handler_cancellation=True))
            await runner.setup()
            await web.TCPSite(runner, "127.0.0.1", 0).start()
            return runner

        runner = loop.run_until_complete(start())
        thread = threading.Thread(target=loop.run_forever)
        thread.start()
        try:
            yield f"http://127.0.0.1:{runner.addresses[0][1]}"
        finally:
            asyncio.run_coroutine_threadsafe(runner.cleanup(), loop).result()
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
            loop.close()
