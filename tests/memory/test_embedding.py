"""Transformers load as their makers publish them. The model here is a tiny BERT with random weights."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import huggingface_hub
import numpy as np
import pytest
from safetensors.numpy import save_file
from tokenizers import Tokenizer, models, pre_tokenizers

from aip.errors import Unavailable
from aip.memory import embedding
from aip.memory.embedding import FOREIGN_WEIGHT, StaticModel, TransformerModel, question_vector
from aip.memory.folder_index import FolderIndex
from aip.memory.settings import MULTILINGUAL
from aip.memory.transformer import (
    CONFIG_FILE,
    INPUT_FILE,
    MODULES_FILE,
    POOLING_FILE,
    PROMPTS_FILE,
    Transformer,
)
from tests.memory.test_knowledge import write

WORDS = ["?", "query", "passage", ":", "a", "red", "car", "nuts"]
DENSE_FILE = "2_Dense/config.json"
DENSE, BIAS = np.random.default_rng(2).normal(size=(8, 8)) / 4, np.arange(8) / 8


def tiny_bert(folder: Path) -> Path:
    (folder / POOLING_FILE).parent.mkdir(parents=True)
    tokenizer = Tokenizer(models.WordLevel({word: id for id, word in enumerate(WORDS)}, "?"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer.save(str(folder / "tokenizer.json"))
    config = {"num_hidden_layers": 1, "num_attention_heads": 2, "max_position_embeddings": 8}
    (folder / CONFIG_FILE).write_text(json.dumps(config))
    layer = [f"attention.self.{part}" for part in ("query", "key", "value")] + ["intermediate.dense"]
    layer += [f"{block}output.{part}" for block in ("attention.", "") for part in ("dense", "LayerNorm")]
    first = ["word_embeddings", "position_embeddings", "token_type_embeddings", "LayerNorm"]
    rng, weights = np.random.default_rng(1), {}
    for name in [f"embeddings.{part}" for part in first] + [f"encoder.layer.0.{part}" for part in layer]:
        weights[f"{name}.weight"] = rng.normal(size=8 if "Norm" in name else (8, 8))
        weights[f"{name}.bias"] = rng.normal(size=8)
    save_file(weights, folder / "model.safetensors")
    return folder


def modules(*kinds: str) -> str:
    """Return the `modules.json` of a transformer that these modules follow."""
    paths = ["", *(f"{number}_{kind}" for number, kind in enumerate(kinds, 1))]
    types = [f"sentence_transformers.models.{kind}" for kind in ("Transformer", *kinds)]
    return json.dumps([{"path": path, "type": type} for path, type in zip(paths, types, strict=True)])


def with_dense(folder: Path, dimensions: int = 4) -> Path:
    """Give a model the modules of LaBSE: the first token, a dense layer with tanh, and normalization."""
    (folder / MODULES_FILE).write_text(modules("Pooling", "Dense", "Normalize"))
    (folder / POOLING_FILE).write_text('{"pooling_mode_cls_token": true}')
    (folder / "2_Dense").mkdir()
    (folder / DENSE_FILE).write_text(
        '{"bias": true, "activation_function": "torch.nn.modules.activation.Tanh"}'
    )
    weights = {"linear.weight": DENSE[:dimensions], "linear.bias": BIAS[:dimensions]}
    save_file(weights, folder / "2_Dense" / "model.safetensors")
    return folder


def test_a_vector_does_not_depend_on_the_other_texts_of_its_batch(tmp_path: Path) -> None:
    model = TransformerModel(str(tiny_bert(tmp_path)))
    texts = ["red car", "car red", "nuts " * 500]
    together = model.embed(texts)
    assert together == pytest.approx(np.concatenate([model.embed([text]) for text in texts]), abs=1e-5)
    assert together[0] != pytest.approx(together[1], abs=1e-3)


def test_the_pooling_file_is_obeyed(tmp_path: Path) -> None:
    pooling = {"pooling_mode_cls_token": True, "pooling_mode_mean_tokens": False}
    (tiny_bert(tmp_path) / POOLING_FILE).write_text(json.dumps(pooling))
    first = Transformer(str(tmp_path)).run(["a red car"])[0][0, 0]
    assert TransformerModel(str(tmp_path)).embed(["a red car"])[0] == pytest.approx(
        first / np.linalg.norm(first)
    )


def test_a_dense_layer_is_applied(tmp_path: Path) -> None:
    first = Transformer(str(with_dense(tiny_bert(tmp_path)))).run(["a red car"])[0][0, 0]
    expected, model = np.tanh(DENSE @ first + BIAS)[:4], TransformerModel(str(tmp_path))
    assert model.dimensions == 4
    assert model.embed(["a red car"])[0] == pytest.approx(expected / np.linalg.norm(expected), abs=1e-5)


def test_the_default_prompt_lower_case_and_a_shorter_length_are_obeyed(tmp_path: Path) -> None:
    whole = TransformerModel(str(tiny_bert(tmp_path))).embed(["query: car"])[0, :3]
    settings = {"prompts": {"any": "query: "}, "default_prompt_name": "any", "truncate_dim": 3}
    (tmp_path / PROMPTS_FILE).write_text(json.dumps(settings))
    (tmp_path / INPUT_FILE).write_text('{"do_lower_case": true}')
    assert TransformerModel(str(tmp_path)).embed(["CAR"])[0] == pytest.approx(
        whole / np.linalg.norm(whole), abs=1e-5
    )


def test_vectors_that_were_stored_without_a_layer_are_computed_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder, documents = tiny_bert(tmp_path / "model"), write(tmp_path / "documents", {"a.md": "a red car"})
    monkeypatch.setattr("aip.memory.folder_index.embedding_model", lambda _: TransformerModel(str(folder)))
    (texts := tmp_path / "texts").mkdir()

    def embeds() -> bool:
        index = FolderIndex(documents, texts)
        list(iter(index.read_next, False))
        return any(list(iter(index.embed, False)))

    assert [embeds(), embeds()] == [True, False]
    with_dense(folder, 8)
    assert [embeds(), embeds()] == [True, False]


def test_questions_and_texts_get_the_prefixes_of_their_model(tmp_path: Path) -> None:
    plain, prompted, e5 = (tiny_bert(tmp_path / name) for name in ("plain", "prompted", "e5-small"))
    (prompted / PROMPTS_FILE).write_text('{"prompts": {"query": "query: ", "document": "passage: "}}')
    question, text = TransformerModel(str(plain)).embed(["query: car", "passage: car"])
    for folder in (prompted, e5):
        model = TransformerModel(str(folder))
        assert question_vector(model, "car") == pytest.approx(question, abs=1e-5)
        assert model.embed(["car"])[0] == pytest.approx(text, abs=1e-5)


@pytest.mark.parametrize(
    ("file", "content", "said"),
    [
        (POOLING_FILE, '{"pooling_mode_max_tokens": true}', "pools by max"),
        (POOLING_FILE, '{"pooling_mode": "mean", "include_prompt": false}', "leaves its prompt out"),
        (POOLING_FILE, None, "lacks 1_Pooling/config.json"),
        (MODULES_FILE, modules("Pooling", "LayerNorm"), "LayerNorm"),
        (MODULES_FILE, modules("Dense", "Pooling"), "Transformer, Dense, Pooling"),
        (MODULES_FILE, modules("Pooling").replace("sentence_transformers", "own"), "own.models"),
        (MODULES_FILE, "{", "cannot be run whole"),
        (MODULES_FILE, None, "2_Dense, but no modules.json"),
        (DENSE_FILE, None, "lacks 2_Dense/config.json"),
        (DENSE_FILE, '{"activation_function": "torch.nn.modules.activation.GELU"}', "GELU"),
        (DENSE_FILE, '{"use_residual": true}', "use_residual"),
        (DENSE_FILE, '{"module_input_name": "token_embeddings"}', "module_input_name"),
        ("2_Dense/model.safetensors", None, "2_Dense/model.safetensors"),
        (POOLING_FILE, "{", "not a JSON object"),
        (PROMPTS_FILE, '{"prompts": ["query"]}', "prompts"),
        (CONFIG_FILE, '{"model_type": "mpnet"}', "only in ONNX form"),
        ("model.safetensors", "", "cannot be loaded"),
        ("tokenizer.json", "[]", "cannot be loaded"),
    ],
)
def test_a_broken_or_unsupported_model_is_refused(
    tmp_path: Path, file: str, content: str | None, said: str
) -> None:
    (with_dense(tiny_bert(tmp_path)) / PROMPTS_FILE).write_text('{"prompts": {"query": "query: "}}')
    (tmp_path / file).unlink()
    if content is not None:
        (tmp_path / file).write_text(content)
    with pytest.raises(Unavailable, match=said):
        TransformerModel(str(tmp_path))


@pytest.fixture
def published(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The folder that the hub serves under every name. The hub cannot be reached once that folder is gone."""
    folder = tiny_bert(tmp_path / "published")

    def download(repository: str, file: str, revision: str) -> str:
        copy = tmp_path / f"models--{repository.replace('/', '--')}" / "snapshots" / revision / file
        copy.parent.mkdir(parents=True, exist_ok=True)
        return str(shutil.copy(folder / file, copy))

    def files(repository: str, revision: str) -> list[str]:
        return [str(file.relative_to(folder)) for top in folder.iterdir() for file in (top, *top.glob("*"))]

    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    monkeypatch.setattr(huggingface_hub, "hf_hub_download", download)
    monkeypatch.setattr(huggingface_hub, "list_repo_files", files)
    return folder


def test_a_cache_that_transformers_has_filled_is_completed_or_refused(published: Path) -> None:
    commit, expected = "a" * 40, TransformerModel(str(with_dense(published))).embed(["red car"])
    for repository in ("owner/online", "owner/offline", MULTILINGUAL):
        for file in (CONFIG_FILE, "model.safetensors", "tokenizer.json"):
            huggingface_hub.hf_hub_download(repository, file, revision=commit)
    TransformerModel(f"owner/online@{commit}")
    shutil.rmtree(published)
    assert TransformerModel(f"owner/online@{commit}").embed(["red car"]) == pytest.approx(expected)
    with pytest.raises(Unavailable, match="not whole in the cache"):
        TransformerModel(f"owner/offline@{commit}")
    # Neither a reranker nor a model that the manual suggests needs more files.
    assert Transformer(f"owner/offline@{commit}").output_shape[-1] == 8
    assert TransformerModel(f"{MULTILINGUAL}@{commit}").dimensions == 8


def test_a_revision_is_downloaded_once(published: Path) -> None:
    commit = "a" * 40
    TransformerModel(f"owner/tiny@{commit}")
    shutil.rmtree(published)
    assert TransformerModel(f"owner/tiny@{commit}").dimensions == 8
    with pytest.raises(Unavailable, match="owner/tiny@other"):
        TransformerModel("owner/tiny@other")


def test_an_english_model_counts_less_in_other_languages_and_says_so_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    embedding._announce_english_only.cache_clear()
    model = StaticModel()
    assert np.linalg.norm(question_vector(model, "Where do I live?")) == pytest.approx(1)
    assert not caplog.text
    for question in ("Wo wohne ich?", "我住哪儿？"):
        assert np.linalg.norm(question_vector(model, question)) == pytest.approx(FOREIGN_WEIGHT)
    assert caplog.text.count(MULTILINGUAL) == 1


@pytest.mark.nightly
def test_a_published_bert_gives_the_logits_of_its_model_card(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("aip.memory.transformer.ONNX_FILES", ())
    try:
        model = Transformer("cross-encoder/ms-marco-MiniLM-L6-v2")
    except Unavailable as error:
        if "huggingface.co" not in error.message:
            raise
        pytest.skip(error.message)
    logits, _ = model.run([("How many people live in Berlin?", "Berlin is well known for its museums.")])
    assert logits[0, 0] == pytest.approx(-4.320078, abs=0.01)
    assert model.english_only
