"""Signatures whose first annotation need not exist at run time. Python 3.14 evaluates all when they are read."""

import functools
import inspect
import sys

if sys.version_info >= (3, 14):
    from annotationlib import Format

    read_signature = functools.partial(inspect.signature, annotation_format=Format.FORWARDREF)
    read_annotations = functools.partial(inspect.get_annotations, format=Format.FORWARDREF)
else:
    read_signature = inspect.signature
    read_annotations = inspect.get_annotations
