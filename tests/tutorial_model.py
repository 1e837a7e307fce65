"""The tutorial's stand-in for a model, and copies of the examples that use it."""

import runpy
import shutil
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

EXAMPLES = Path(__file__).parents[1] / "examples"
MODEL_URL = "http://127.0.0.1:8765/v1"


@contextmanager
def stand_in() -> Iterator[str]:
    """Serve the tutorial's model, and yield its address."""
    model = runpy.run_path(str(EXAMPLES / "tutorial" / "model.py"))
    with model["server"](0, model["reply"]) as server:
        server.RequestHandlerClass.log_message = server.handle_error = lambda *_: None
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/v1"
        finally:
            server.shutdown()


def copy_example(name: str, parent: Path, model_url: str) -> Path:
    folder = shutil.copytree(
        EXAMPLES / name, parent / name, ignore=shutil.ignore_patterns("*.db", "*.sqlite3")
    )
    shutil.copy(folder / ".env.example", folder / ".env")
    plan = folder / "plan.yaml"
    plan.write_text(plan.read_text().replace(MODEL_URL, model_url))
    return folder
