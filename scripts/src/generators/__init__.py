"""The programs of `scripts/generate`, which write the generated files of the repository."""
