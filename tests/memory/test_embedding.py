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
from aip.memory.settings import MULTILINGUAL
from aip.memory.transformer import CONFIG_FILE, POOLING_FILE, PROMPTS_FILE, Transformer

WORDS = ["?", "query", "passage", ":", "a", "red", "car", "nuts"]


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
        (POOLING_FILE, "{", "not a JSON object"),
        (PROMPTS_FILE, '{"prompts": ["query"]}', "prompts"),
        (CONFIG_FILE, '{"model_type": "mpnet"}', "only in ONNX form"),
        ("model.safetensors", "", "cannot be loaded"),
        ("tokenizer.json", "[]", "cannot be loaded"),
    ],
)
def test_a_broken_or_unsupported_model_is_refused(tmp_path: Path, file: str, content: str, said: str) -> None:
    (tiny_bert(tmp_path) / file).write_text(content)
    with pytest.raises(Unavailable, match=said):
        TransformerModel(str(tmp_path))


def test_a_revision_is_downloaded_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    published, commit = tiny_bert(tmp_path / "published"), "a" * 40

    def download(repository: str, file: str, revision: str) -> str:
        snapshot = tmp_path / f"models--{repository.replace('/', '--')}" / "snapshots" / revision
        snapshot.mkdir(parents=True, exist_ok=True)
        return str(shutil.copy(published / file, snapshot))

    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    monkeypatch.setattr(huggingface_hub, "hf_hub_download", download)
    monkeypatch.setattr(
        huggingface_hub, "list_repo_files", lambda _, revision: [file.name for file in published.iterdir()]
    )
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
