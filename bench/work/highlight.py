"""Pure Python, which holds the GIL: highlight a source file with Pygments."""

import colorsys
import inspect

from pygments import highlight
from pygments.formatters import HtmlFormatter
from pygments.lexers import PythonLexer

SOURCE = inspect.getsource(colorsys)
LEXER = PythonLexer()


def run() -> str:
    """Return the file as HTML."""
    return highlight(SOURCE, LEXER, HtmlFormatter())
