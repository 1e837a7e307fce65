"""The agents of plan.yaml: a thin layer over `research/`, which does not use AIP. Capabilities that read files run in threads.

A `folder` of None is the documents beside this file: they travel to the cells with the code.
"""

from pathlib import Path
from typing import Any

from research import notes, report, review, search, shelf
from research.report import Report

import aip

Json = dict[str, Any]

DOCUMENTS = Path(__file__).parent / "documents"


class NothingFound(aip.errors.NotFound):
    """No document is about the question, so a retry cannot help."""

    default_hint = "ask in the words of the documents, or give a folder with -i documents=FOLDER"


class Librarian(aip.Agent):
    """Finds documents in a folder and reads them. Stateless: any number of replicas may work side by side."""

    @aip.capability("library.find")
    def find(self, folder: str | None, question: str, limit: int) -> list[str]:
        """The names of the documents that fit a question best, the best first."""
        place = _library(folder)
        gists = {name: shelf.gist_of(place, name) for name in shelf.names(place)}
        return [name for name, _ in search.ranked(question, gists)[:limit]]

    @aip.capability("library.read", cost={"tool_calls": 1})
    def read(self, folder: str | None, document: str, question: str) -> Json:
        """Quotes from one document about a question, with the numbers of their sentences."""
        return notes.take(document, shelf.text_of(_library(folder), document), question)


class Author(aip.Agent):
    """Writes a report from notes, and keeps the drafts of runs."""

    @aip.capability("report.write")
    def write(self, question: str, notes: list[Json | None]) -> Json:
        """Notes are None for an unreadable document."""
        said = [note for note in notes if note is not None]
        if not any(note["quotes"] for note in said):
            raise NothingFound("no document says anything about this question")
        return report.compose(question, said).model_dump(mode="json")

    @aip.capability("report.keep")
    def keep(self, draft: Json, found: list[str], notes: list[Json | None], output: str, slot: str) -> str:
        """Write the draft to a file, for a person to read before deciding, and return its path."""
        unread = [name for name, note in zip(found, notes, strict=True) if note is None]
        folder = Path(output) / "drafts" / shelf.checked(slot)
        return str(shelf.put(folder, "report.md", report.render(Report.model_validate(draft), unread)))

    @aip.capability("report.discard")
    def discard(self, output: str, slot: str) -> bool:
        """Undo `keep`, and return whether there was a draft. Can be repeated."""
        return shelf.discard(Path(output) / "drafts", slot)


class Citations(aip.Agent):
    """Compares the quotes with the documents."""

    @aip.capability("report.review")
    def review(self, draft: Json, question: str, notes: list[Json | None], folder: str | None) -> Json:
        given = Report.model_validate(draft)
        documents = {}
        for name in {one.document for one in given.statements}:
            try:
                documents[name] = shelf.text_of(_library(folder), name)
            except aip.errors.AIPError:  # What cannot be read supports nothing: the review says so by name.
                continue
        return review.citations(given, documents)


class Coverage(aip.Agent):
    """Compares the report with the question and the notes."""

    @aip.capability("report.review")
    def review(self, draft: Json, question: str, notes: list[Json | None], folder: str | None) -> Json:
        said = [note for note in notes if note is not None]
        return review.coverage(Report.model_validate(draft), question, said)


class Tone(aip.Agent):
    """Reads only the report."""

    @aip.capability("report.review")
    def review(self, draft: Json, question: str, notes: list[Json | None], folder: str | None) -> Json:
        return review.tone(Report.model_validate(draft))


class Publisher(aip.Agent):
    """Publishes a report, once."""

    @aip.capability("report.publish")
    async def publish(self, draft: Json, kept: str, output: str, slot: str, ctx: aip.Context) -> Json:
        """Publish the approved draft: the same file, not another rendering."""
        given = Report.model_validate(draft)
        # The effect adds a line, so it is not repeatable: the key is what makes it happen once for a run.
        path = await ctx.effect("publish", _publish, given.title, kept, output, slot, key=f"publish/{slot}")
        return {"path": path, "statements": len(given.statements)}

    @aip.capability("report.tidy")
    def tidy(self, output: str, slot: str) -> bool:
        """Remove the run's draft, published or not, and return whether there was one."""
        return shelf.discard(Path(output) / "drafts", slot)


def _publish(title: str, kept: str, output: str, slot: str) -> str:
    """Copy the kept draft to the published reports, and return its path there."""
    try:
        text = Path(kept).read_text(encoding="utf-8")
    except OSError as error:  # Nothing is published yet, so the same key may begin again.
        raise aip.EffectFailed(f"the draft cannot be read: {error}") from error
    place = Path(output) / "published"
    path = shelf.put(place, f"{shelf.slug(title)}.md", text)
    with (place / "log.txt").open("a", encoding="utf-8") as log:  # What readers were told, and when.
        log.write(f"{slot} {path.name}\n")
    return str(path)


def _library(folder: str | None) -> Path:
    return DOCUMENTS if folder is None else Path(folder)
