"""Signatures whose first annotation need not exist at run time. By default, reading them evaluates all."""

import functools
import inspect
from annotationlib import Format

read_signature = functools.partial(inspect.signature, annotation_format=Format.FORWARDREF)
read_annotations = functools.partial(inspect.get_annotations, format=Format.FORWARDREF)
