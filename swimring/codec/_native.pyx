# cython: language_level=3, boundscheck=False, wraparound=False, cdivision=True, embedsignature=False
"""`encode` and `decode` of `cbor`, compiled, with the same arguments, results and errors.

A value takes one of three ways:

- C handles None, bool, int, float, str, bytes, the usual Decimal, UUID and datetime, and lists, tuples and maps.
- For a rare item, such as an integer of 100 bits or a set, the function in Python gets only that item.
- On the slow path it gets the whole value: one that is wrong, is deeper than `LEVELS`, or encodes to more than 1 MiB.

Invariant: this file refuses nothing. So no limit of a value, and no text of an error, is written a second time.

Python code runs amid a container, and with it other threads, which may change the container. So `put` holds a reference
to each item that it writes, and counts the items against the length that it has written.
"""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.object cimport PyObject
from cpython.ref cimport Py_INCREF, Py_XDECREF
from cpython.unicode cimport PyUnicode_DecodeUTF8
from libc.math cimport isfinite
from libc.stdint cimport int64_t, uint32_t, uint64_t
from libc.stdlib cimport malloc
from libc.string cimport memcmp, memcpy

cdef object datetime, Decimal, UUID
from datetime import datetime
from decimal import Decimal
from uuid import UUID

from . import cbor

cdef extern from "Python.h":
    const char* PyUnicode_AsUTF8AndSize(object, Py_ssize_t*) except NULL
    bint PyUnicode_IS_COMPACT_ASCII(object)
    void* PyUnicode_DATA(object)
    Py_ssize_t PyUnicode_GET_LENGTH(object)
    int PyDict_Next(object, Py_ssize_t*, PyObject**, PyObject**)
    long long PyLong_AsLongLongAndOverflow(object, int*) except? -1
    int PyFloat_Pack8(double, char*, int) except -1
    double PyFloat_Unpack8(const char*, int) except? -1

VERSION = 5  # see `native_choice`

cdef enum:
    LARGEST = 1 << 20  # bytes of a value that is encoded here
    HEAD = 9  # bytes of the largest head of an item, and of a float
    MOST_RARE = 64  # with more rare items, one call of Python for the whole value is quicker than a call for each
    MOST_DIGITS = 18  # of a mantissa that is sure to fit into 63 bits
    MOST_EXPONENT = 99
    DECIMAL_TEXT = 48  # bytes for two numbers of 64 bits with their signs, and an E
    STEPS = 1024  # containers and tags between two chances for other threads
    NAMES = 512  # a power of 2
    MOST_CACHED = 32
    DATETIME_TAG = 0
    DECIMAL_TAG = 4
    UUID_TAG = 37

cdef tuple RARE = (str, bytes, bytearray, int, float, set, frozenset, Decimal, UUID, datetime)
cdef unsigned int steps = 0


cdef inline int share_interpreter() except -1:
    """Run Python code now and then, since only there the interpreter gives its lock to a thread that waits for it.

    Otherwise a thread that converts a large value would stall the event loop until it is done.
    """
    global steps
    steps += 1
    if steps % STEPS == 0:
        cbor.encode(None)
    return 0


cdef const char* skip_form(const char* text, const char* form) noexcept:
    """Return the place behind ``form`` in ``text``, or NULL. A digit of the form is the largest digit allowed there."""
    while form[0]:
        if not (c'0' <= text[0] <= form[0] if c'0' <= form[0] <= c'9' else text[0] == form[0]):
            return NULL  # at the latest at the zero byte that ends the text
        text += 1
        form += 1
    return text


cdef bint is_rfc_3339(str text) except -1:
    """Return whether ``text`` is a time as `encode` writes it. `isoformat` and `fromisoformat` have further forms."""
    cdef Py_ssize_t size
    cdef const char* raw = PyUnicode_AsUTF8AndSize(text, &size)
    cdef const char* rest = skip_form(raw, b"9999-19-39T19:59:59") or skip_form(raw, b"9999-19-39T23:59:59")
    if rest == NULL:
        return False
    rest = skip_form(rest, b".999999") or rest
    rest = skip_form(rest, b"Z") or skip_form(rest, b"+19:59") or skip_form(rest, b"-19:59")
    return rest == raw + size


# ------------------------------------------------------------------------------------------------------------ encode
# Each function returns False if the whole value has to take the slow path. Each write follows a `reserve`.

cdef inline bint reserve(Sink* sink, Py_ssize_t size) noexcept:
    """Make sure that ``size`` more bytes fit."""
    return size <= sink.capacity - sink.at or grow(sink, size)


cdef bint grow(Sink* sink, Py_ssize_t size) noexcept:
    if size > LARGEST - sink.at:
        return False
    cdef Py_ssize_t capacity = min(4 * (sink.at + size), LARGEST)
    cdef unsigned char* larger = <unsigned char*>malloc(capacity)
    if larger == NULL:
        return False
    memcpy(larger, sink.data, sink.at)
    close_sink(sink)
    sink.data = larger
    sink.capacity = capacity
    return True


cdef inline bint put_head(Sink* sink, int major, uint64_t number) noexcept:
    cdef int size, i
    if not reserve(sink, HEAD):
        return False
    cdef unsigned char* out = sink.data + sink.at
    if number < 24:
        out[0] = <unsigned char>(major | number)
        sink.at += 1
        return True
    size = 1 if number < 1 << 8 else 2 if number < 1 << 16 else 4 if number < <uint64_t>1 << 32 else 8
    out[0] = <unsigned char>(major | (24 if size == 1 else 25 if size == 2 else 26 if size == 4 else 27))
    for i in range(size):
        out[1 + i] = <unsigned char>(number >> (8 * (size - 1 - i)))
    sink.at += 1 + size
    return True


cdef inline bint put_raw(Sink* sink, const char* raw, Py_ssize_t size) noexcept:
    if not reserve(sink, size):
        return False
    memcpy(sink.data + sink.at, raw, size)
    sink.at += size
    return True


cdef inline bint put_integer(Sink* sink, long long number) noexcept:
    return put_head(sink, 0, number) if number >= 0 else put_head(sink, 0x20, -1 - number)


cdef inline bint put_text(Sink* sink, object text) except -1:
    cdef Py_ssize_t size = PyUnicode_GET_LENGTH(text)
    cdef const char* raw
    if size > LARGEST:
        return False
    if PyUnicode_IS_COMPACT_ASCII(text):
        raw = <const char*>PyUnicode_DATA(text)
    else:
        try:
            raw = PyUnicode_AsUTF8AndSize(text, &size)
        except UnicodeEncodeError:
            return False
    return put_head(sink, 0x60, size) and put_raw(sink, raw, size)


cdef bint put_rare(Sink* sink, object item) except -1:
    sink.rare += 1
    if sink.rare > MOST_RARE:
        return False
    cdef bytes raw = cbor.encode(item)
    return put_raw(sink, PyBytes_AS_STRING(raw), PyBytes_GET_SIZE(raw))


cdef bint put_decimal(Sink* sink, object item) except -1:
    """Write a decimal from its text, which is quicker to get than `as_tuple`."""
    cdef Py_ssize_t size, i
    cdef long long mantissa = 0, exponent = 0
    text = str(item)
    cdef const char* raw = PyUnicode_AsUTF8AndSize(text, &size)
    cdef bint is_negative = raw[0] == c'-'
    if size > MOST_DIGITS:
        return put_rare(sink, item)
    for i in range(is_negative, size):
        if raw[i] == c'.':
            exponent = i + 1 - size
        elif c'0' <= raw[i] <= c'9':
            mantissa = 10 * mantissa + (raw[i] - c'0')
        else:
            return put_rare(sink, item)
    return (
        put_head(sink, 0xC0, DECIMAL_TAG) and put_head(sink, 0x80, 2)
        and put_integer(sink, exponent) and put_integer(sink, -mantissa if is_negative else mantissa)
    )


cdef bint put_other(Sink* sink, object item) except -1:
    """Write an item that has a tag, or is rare."""
    kind = type(item)
    try:
        if kind is Decimal:
            return put_decimal(sink, item)
        if kind is UUID:
            return put_head(sink, 0xC0, UUID_TAG) and put(sink, item.bytes, 0)
        if kind is datetime:
            text = item.isoformat()
            if is_rfc_3339(text):
                return put_head(sink, 0xC0, DATETIME_TAG) and put_text(sink, text.replace("+00:00", "Z"))
        return isinstance(item, RARE) and put_rare(sink, item)
    except Exception:  # Python decides which error of the whole value is the first
        return False


cdef bint put_map(Sink* sink, dict entries, int levels) except -1:
    cdef Py_ssize_t position = 0, left = len(entries)
    cdef PyObject* borrowed_name
    cdef PyObject* borrowed_value
    if not put_head(sink, 0xA0, left):
        return False
    while PyDict_Next(entries, &position, &borrowed_name, &borrowed_value):
        name = <object>borrowed_name
        value = <object>borrowed_value
        if type(name) is not str and type(name) is not bytes:
            return False
        if not (put(sink, name, 0) and put(sink, value, levels)):
            return False
        left -= 1
    return left == 0


cdef bint put_array(Sink* sink, object items, int levels) except -1:
    cdef Py_ssize_t left = len(items)
    if not put_head(sink, 0x80, left):
        return False
    for item in items:
        if not put(sink, item, levels):
            return False
        left -= 1
    return left == 0


cdef bint put(Sink* sink, object item, int levels) except -1:
    """Write an item with at most ``levels`` levels of containers. The caller holds a reference to it."""
    cdef int overflow = 0
    cdef long long number
    cdef char packed[HEAD]
    kind = type(item)
    if kind is str:
        return put_text(sink, item)
    if item is None:
        return put_head(sink, 0xE0, 22)
    if kind is bool:
        return put_head(sink, 0xE0, 21 if item is True else 20)
    if kind is int:
        number = PyLong_AsLongLongAndOverflow(item, &overflow)
        if not overflow:
            return put_integer(sink, number)
    if kind is float and isfinite(<double>item):
        packed[0] = <char>0xFB
        PyFloat_Pack8(<double>item, packed + 1, 0)
        return put_raw(sink, packed, HEAD)
    if kind is bytes:
        number = PyBytes_GET_SIZE(item)
        return put_head(sink, 0x40, number) and put_raw(sink, PyBytes_AS_STRING(item), number)
    share_interpreter()
    if kind is dict:
        return levels > 0 and put_map(sink, <dict>item, levels - 1)
    if kind is list or kind is tuple:
        return levels > 0 and put_array(sink, item, levels - 1)
    return put_other(sink, item)


def encode(value):
    """Return ``value`` as CBOR."""
    cdef Sink sink
    open_sink(&sink, 0)
    try:
        if put(&sink, value, LEVELS):
            return PyBytes_FromStringAndSize(<char*>sink.data, sink.at)
    finally:
        close_sink(&sink)
    return cbor.encode(value)


# ------------------------------------------------------------------------------------------------------------ decode

cdef PyObject* names[NAMES]
"""Names of fields that were read before, by a hash of their bytes. Programs use few names."""


cdef object read_name(const unsigned char* raw, Py_ssize_t size):
    """Return text that is likely to come again. Raises UnicodeDecodeError."""
    cdef uint32_t place = 2166136261
    cdef Py_ssize_t i
    cdef PyObject* known
    if size > MOST_CACHED:
        return PyUnicode_DecodeUTF8(<const char*>raw, size, NULL)
    for i in range(size):
        place = (place ^ raw[i]) * 16777619
    place = (place ^ place >> 15) & (NAMES - 1)
    known = names[place]
    if known != NULL and PyUnicode_GET_LENGTH(<object>known) == size:
        if memcmp(PyUnicode_DATA(<object>known), raw, size) == 0:
            return <object>known
    name = PyUnicode_DecodeUTF8(<const char*>raw, size, NULL)
    if PyUnicode_IS_COMPACT_ASCII(name):
        Py_INCREF(name)
        names[place] = <PyObject*>name
        Py_XDECREF(known)
    return name


cdef char* write_digits(char* end, long long number) noexcept:
    """Write a number in front of ``end``, and return where it begins."""
    cdef uint64_t left = -<uint64_t>number if number < 0 else <uint64_t>number
    while True:
        end -= 1
        end[0] = c'0' + left % 10
        left //= 10
        if not left:
            break
    if number < 0:
        end -= 1
        end[0] = c'-'
    return end


cdef object get_rare(Source* source, Py_ssize_t start):
    """Return the item between ``start`` and the present position, as Python decodes it."""
    source.rare += 1
    if not source.slow_path and source.rare <= MOST_RARE:
        try:
            return cbor.decode(source.data[start:source.at])
        except Exception:  # Python words the error for the whole value
            pass
    source.slow_path = True
    return None


cdef object get_decimal(Source* source, Py_ssize_t start, int levels):
    """Read the exponent and the mantissa of a decimal, and make it from text, as Python does."""
    cdef char text[DECIMAL_TEXT]
    cdef int long_exponent = 0, long_mantissa = 0
    first = get(source, 0, False)
    second = get(source, levels, False)
    if type(first) is not int or type(second) is not int:
        return get_rare(source, start)
    cdef long long exponent = PyLong_AsLongLongAndOverflow(first, &long_exponent)
    cdef long long mantissa = PyLong_AsLongLongAndOverflow(second, &long_mantissa)
    if long_exponent or long_mantissa or not -MOST_EXPONENT <= exponent <= MOST_EXPONENT:
        return get_rare(source, start)
    cdef char* end = text + <int>DECIMAL_TEXT
    cdef char* begin = write_digits(end, exponent) - 1
    begin[0] = c'E'
    begin = write_digits(begin, mantissa)
    return Decimal(PyUnicode_DecodeUTF8(begin, end - begin, NULL))


cdef object get_tagged(Source* source, uint64_t tag, Py_ssize_t start, int levels):
    """Read the content of the tag at ``start``."""
    levels = min(levels, 1)  # enough for a set or a long mantissa. Each level more would be decoded once more.
    if tag == DECIMAL_TAG and source.at < source.end and source.data[source.at] == 0x82:
        source.at += 1
        return get_decimal(source, start, levels)
    content = get(source, levels, False)
    try:
        if tag == UUID_TAG and type(content) is bytes:
            return UUID(None, content)
        if tag == DATETIME_TAG and type(content) is str and is_rfc_3339(content):
            return datetime.fromisoformat(content)
    except ValueError:  # such as 30 February
        pass
    return get_rare(source, start)


cdef object get(Source* source, int levels, bint is_name):
    """Read an item. Sets ``slow_path`` for what only the Python function decodes. Raises UnicodeDecodeError."""
    cdef int major, low, size
    cdef uint64_t number = 0, i
    cdef dict fields
    cdef list items
    cdef Py_ssize_t start = source.at
    if source.at >= source.end:
        source.slow_path = True
        return None
    major = source.data[source.at] >> 5
    low = source.data[source.at] & 31
    source.at += 1
    if major == 7:
        if low == 20:
            return False
        if low == 21:
            return True
        if low == 22:
            return None
        if low == 27 and source.end - source.at >= 8:
            source.at += 8
            return PyFloat_Unpack8(<const char*>(source.data + source.at - 8), 0)
        if low == 25 and source.end - source.at >= 2:  # the form of the infinities and NaN
            source.at += 2
            return get_rare(source, start)
        source.slow_path = True
        return None
    if low < 24:
        number = low
    elif low <= 27 and source.end - source.at >= 1 << (low - 24):
        for size in range(1 << (low - 24)):
            number = number << 8 | source.data[source.at]
            source.at += 1
    else:
        source.slow_path = True
        return None
    if major == 0:
        return number
    if major == 1:
        return get_rare(source, start) if number >> 63 else -1 - <int64_t>number
    if major >= 4:
        share_interpreter()
    if major == 6 and levels > 0:
        return get_tagged(source, number, start, levels - 1)
    if 2 <= major <= 5 and number <= <uint64_t>(source.end - source.at):
        if major == 3:
            source.at += number
            if is_name:
                return read_name(source.data + source.at - number, number)
            return PyUnicode_DecodeUTF8(<const char*>(source.data + source.at - number), number, NULL)
        if major == 2:
            source.at += number
            return PyBytes_FromStringAndSize(<const char*>(source.data + source.at - number), number)
        if levels > 0:
            if major == 5:
                fields = {}
                get_fields(source, fields, number, levels - 1, False)
                return fields
            items = []
            for i in range(number):
                item = get(source, levels - 1, False)
                if source.slow_path:
                    return None
                items.append(item)
            return items
    source.slow_path = True
    return None


cdef int get_fields(Source* source, dict fields, uint64_t count, int levels, bint only_text) except -1:
    """Read names and values into ``fields``. A name that is there already takes the slow path."""
    cdef uint64_t i
    cdef uint64_t expected = len(fields) + count
    for i in range(count):
        name = get(source, 0, True)
        if source.slow_path or (type(name) is not str and (only_text or type(name) is not bytes)):
            source.slow_path = True
            return 0
        value = get(source, levels, False)
        if source.slow_path:
            return 0
        fields[name] = value
    if <uint64_t>len(fields) != expected:
        source.slow_path = True
    return 0


def decode(data):
    """Return the value that ``data`` contains."""
    if type(data) is not bytes:
        return cbor.decode(data)
    cdef Source source = Source(<const unsigned char*>PyBytes_AS_STRING(data), 0, PyBytes_GET_SIZE(data), 0, False)
    try:
        value = get(&source, LEVELS, False)
    except UnicodeDecodeError:
        source.slow_path = True
    return cbor.decode(data) if source.slow_path or source.at != source.end else value
