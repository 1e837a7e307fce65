"""Routes the embedding requests of `openai` and `google.genai`, which the frameworks build on, to the plan's models.

A request is split into as many `embed` calls as its size requires. Each call is guarded, charged and, in durable work,
recorded. A request that no plan model serves is reported or refused (`ungoverned.py`).
"""

from __future__ import annotations

import asyncio
import base64
import functools
import importlib
import os
import struct
from collections.abc import Callable, Iterator, Mapping
from types import ModuleType
from typing import Any, NoReturn

from ...errors import AIPError, InvalidPayload
from ...models import embeddings
from ...models.input.model_tools import digest
from ...models.profiles.serving import Served
from ...runtime.durable.turn_keys import Scope
from ...runtime.transcripts.transcript import EMBED, ENDS_THE_ATTEMPT
from ...runtime.turns.ungoverned import BLOCKS, UNSERVED
from ..calls.turn_limits import CALL_S_MAX, USAGE, TurnLimits, governed_turn
from ..calls.ungoverned import is_refusing, ungoverned
from .chat_completions import BASE_URL
from .missing_keys import PLACEHOLDER, check_key
from .model_choice import embedding_model_for, gives_way

Json = dict[str, Any]
Send = Callable[..., Any]

# These options of OpenAI's SDK do not change the vectors.
IGNORED = frozenset({"model", "user", "extra_headers", "extra_query", "extra_body", "timeout"})
GEMINI_SETTINGS = {"outputDimensionality": "dimensions", "taskType": "task", "title": "title"}


def install_openai(module: ModuleType) -> None:
    """Hook `openai.resources.embeddings`."""
    _hook(module.Embeddings, module.AsyncEmbeddings, "create", _OpenAIRequest)


def install_google(module: ModuleType) -> None:
    """Hook `google.genai.models`."""
    translate = functools.partial(module.Models.embed_content, module.Models(_BodyCatcher()))
    _hook(module.Models, module.AsyncModels, "embed_content", functools.partial(_GeminiRequest, translate))


def _hook(resource: Any, async_resource: Any, method: str, new_request: Callable[..., _Request]) -> None:
    send, send_async = getattr(resource, method), getattr(async_resource, method)

    def embed(self: Any, **options: Any) -> Any:
        if turn := governed_turn():
            request = new_request(turn, self, options)
            if request.can_wait(is_async=False) and turn.from_thread(request.ask_plan()):
                return request.reply(send)
            request.report()
        return send(self, **options)

    async def embed_async(self: Any, **options: Any) -> Any:
        if turn := governed_turn():
            request = new_request(turn, self, options)
            if request.can_wait(is_async=True) and await turn.on_loop(request.ask_plan()):
                return await request.reply_async(send_async)
            request.report()
        return await send_async(self, **options)

    setattr(resource, method, functools.wraps(send)(embed))
    setattr(async_resource, method, functools.wraps(send_async)(embed_async))


class _Request:
    """One embedding request of an SDK. Each subclass parses its SDK's options and builds its reply."""

    def __init__(self, turn: TurnLimits, resource: Any, options: Json) -> None:
        self.turn, self.resource, self.options = turn, resource, options
        self.name = str(options.get("model", "")).removeprefix("models/")
        self.why = UNSERVED  # Why the request bypasses the guard, if none of the plan's models answers it.
        self.vectors: list[list[float]] = []
        self.tokens = 0

    async def plan_model(self) -> Served | None:
        return await embedding_model_for(self.turn, self.name)

    async def arguments(self, model: Served) -> Json:
        """Convert the request to arguments of the model's `embed` capability. An unsupported option raises `InvalidPayload`."""
        raise NotImplementedError

    def reply(self, send: Send) -> Any:
        raise NotImplementedError

    async def reply_async(self, send: Send) -> Any:
        return self.reply(send)

    def report(self) -> None:
        """Raise an error if requests are forbidden to bypass the guard.

        If bypassing is allowed, do nothing here. The request is reported later, when the SDK sends it to the vendor.
        """
        if is_refusing(self.turn):
            ungoverned(self.turn, f"model {self.name}", self.why, of_framework=False)

    def can_wait(self, *, is_async: bool) -> bool:
        """Return whether the calling code can wait for work on the turn's event loop. If not, store the reason in `self.why`."""
        task, loop = self.turn.keys.task, self.turn.loop
        if task is None or task.done():
            self.why = "the turn that has started its task or thread has ended"
        elif not (is_async and loop.is_here) and loop.is_blocked():
            self.why = BLOCKS
        return self.why == UNSERVED

    async def ask_plan(self) -> bool:
        """Get the vectors from a plan model, and return whether that succeeded."""
        if (model := await self.plan_model()) is None:
            return False
        try:
            arguments = await self.arguments(model)
            for texts in embeddings.batches(
                arguments["texts"], arguments.get("dimensions"), model["provider"]
            ):
                answer = await _embed(self.turn, model["name"], {**arguments, "texts": texts})
                self.vectors += answer["vectors"]
                self.tokens += answer["usage"].get("input_tokens", 0)
        except AIPError as error:
            self.why = await gives_way(self.turn, self.name, error)
            if self.why:
                return False
            raise
        return True


async def _embed(turn: TurnLimits, model: str, arguments: Json) -> Any:
    turn.check()
    # Compute the request's digest before adding `limit`, the remaining budget. The remaining budget depends on the order of
    # parallel calls. If it were part of the digest, a replay could compute another digest and miss the recorded answer.
    scope = Scope(turn.keys.numbered(f"{EMBED}.{digest(model, arguments)}"), single=True)
    if limit := turn._request({"messages": []}).get("limit"):
        arguments = {**arguments, "limit": limit}
    try:
        with turn.keys.within(scope):
            answer = await turn.ctx.call(f"models.{model}", EMBED, arguments, timeout_s=CALL_S_MAX)
    except ENDS_THE_ATTEMPT as error:
        turn._end(error)
    turn._count({unit: answer["usage"].get(unit, 0) for unit in USAGE})
    return answer


def _refuse(what: str, hint: str = "") -> NoReturn:
    raise InvalidPayload(f"{what}: this is not supported by the plan's model", hint=hint)


# OpenAI -----------------------------------------------------------------------------------------------------------------


class _OpenAIRequest(_Request):
    @property
    def client(self) -> Any:
        return self.resource._client

    async def plan_model(self) -> Served | None:
        key = self.client.api_key
        is_named = key in (os.environ.get("OPENAI_API_KEY"), PLACEHOLDER) or is_refusing(self.turn)
        return await embedding_model_for(
            self.turn, self.name, str(self.client.base_url) if is_named else None
        )

    async def arguments(self, model: Served) -> Json:
        import openai

        if isinstance(self.options.get("input"), Iterator):  # The vendor's client may need to read it again.
            self.options["input"] = list(self.options["input"])
        body = {
            name: value
            for name, value in {**self.options, **(self.options.get("extra_body") or {})}.items()
            if name not in IGNORED and not isinstance(value, openai.Omit | openai.NotGiven | None)
        }
        self._encoding, given = body.pop("encoding_format", "float"), body.pop("input", ())
        if self._encoding not in ("float", "base64"):
            _refuse(f"encoding_format {self._encoding}")
        for name in body.keys() - {"dimensions"}:
            _refuse(name)
        texts = [given] if isinstance(given, str) else list(given)
        if not all(isinstance(text, str) for text in texts):
            lists = [texts] if isinstance(texts[0], int) else texts
            texts = await asyncio.to_thread(_decoded, lists, self.name)
        return {"texts": texts, **body}

    def reply(self, send: Send) -> Any:
        """Return the embedding vectors as a response object of OpenAI's SDK.

        The SDK reads the vectors from a mock HTTP transport. That way its options for raw and streamed responses work too.
        """
        import openai

        is_async = isinstance(self.client, openai.AsyncOpenAI)
        http: Any = importlib.import_module(openai.DefaultHttpxClient.__mro__[1].__module__.partition(".")[0])
        transport = http.MockTransport(lambda _: http.Response(200, json=self._body()))
        client = (openai.AsyncOpenAI if is_async else openai.OpenAI)(
            api_key="of-the-plan",
            base_url=BASE_URL,
            http_client=(http.AsyncClient if is_async else http.Client)(transport=transport),
            max_retries=0,
        )
        return send(client.embeddings, **{**self.options, "input": "", "encoding_format": self._encoding})

    async def reply_async(self, send: Send) -> Any:
        return await self.reply(send)

    def _body(self) -> Json:
        vectors = map(_base64, self.vectors) if self._encoding == "base64" else self.vectors
        data = [
            {"object": "embedding", "index": index, "embedding": vector}
            for index, vector in enumerate(vectors)
        ]
        usage = {"prompt_tokens": self.tokens, "total_tokens": self.tokens}
        return {"object": "list", "model": self.name, "data": data, "usage": usage}

    def report(self) -> None:
        check_key(self.client, self.name, self.why)
        super().report()


def _base64(vector: list[float]) -> str:
    return base64.b64encode(struct.pack(f"<{len(vector)}f", *vector)).decode()


def _decoded(token_lists: list[Any], model: str) -> list[str]:
    """Decode LangChain's token lists to text. Policies check text, and the plan's model may use another tokenizer."""
    try:
        encoding = importlib.import_module("tiktoken").encoding_for_model(model)
        return [encoding.decode(list(tokens)) for tokens in token_lists]
    except (ImportError, KeyError, OSError, OverflowError, TypeError, ValueError) as error:
        _refuse(
            f"input that tiktoken cannot read as tokens of {model} ({type(error).__name__})",
            hint="send texts; LangChain does with check_embedding_ctx_length=False",
        )


# Gemini -----------------------------------------------------------------------------------------------------------------


class _Body(Exception):
    """Carries the body of a request out of the SDK."""


class _BodyCatcher:
    """A fake client for Google's SDK that captures the request body, which shows how the SDK split the input into texts."""

    vertexai = False

    def request(self, method: str, path: str, body: Mapping[str, Any], *_: Any, **__: Any) -> NoReturn:
        raise _Body(body)


class _GeminiRequest(_Request):
    def __init__(self, translate: Send, turn: TurnLimits, resource: Any, options: Json) -> None:
        super().__init__(turn, resource, options)
        self._translate = translate

    async def arguments(self, model: Served) -> Json:
        try:
            self._translate(**self.options)
        except _Body as body:
            requests = body.args[0].get("requests", ())
        except ValueError as error:
            _refuse(str(error))
        arguments: Json = {"texts": []}
        for request in requests:
            match request["content"].get("parts"):
                case [{"text": str(text), **others}] if not others:
                    arguments["texts"].append(text)
                case _:
                    _refuse(
                        "content other than one text for a vector",
                        hint="give each text a `types.Content` of its own",
                    )
            for name in request.keys() - {"model", "content"}:  # The SDK gives all texts the same settings.
                arguments[GEMINI_SETTINGS.get(name) or _refuse(name)] = request[name]
        if not embeddings.has_tasks(model["provider"], model["model"]):
            arguments.pop("task", None)  # This model does not support Gemini's embedding task types.
        return arguments

    def reply(self, send: Send) -> Any:
        types = importlib.import_module("google.genai.types")
        return types.EmbedContentResponse(embeddings=[{"values": vector} for vector in self.vectors])
