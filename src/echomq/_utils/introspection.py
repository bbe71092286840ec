"""Variants of `inspect` functions that tolerate undefined names in annotations.

Python 3.14 allows unquoted forward references, for which `inspect` raises `NameError` by default.
"""

import inspect
import sys
from functools import partial

__all__ = ["get_annotations", "get_signature"]

if sys.version_info >= (3, 14):
    from annotationlib import Format

    get_annotations = partial(inspect.get_annotations, format=Format.FORWARDREF)
    get_signature = partial(inspect.signature, annotation_format=Format.FORWARDREF)
else:
    get_annotations = inspect.get_annotations
    get_signature = inspect.signature
