"""Writes the generated reference pages."""

from .markdown import ROOT
from .pages import PAGES

for name, generate in PAGES.items():
    (ROOT / name).write_text(generate())
