# The part of the codec in C that `swimring.mux._native` uses for the values inside frames.

from libc.stdint cimport uint64_t
from libc.stdlib cimport free

cdef enum:
    ON_STACK = 4096  # bytes that are encoded without an allocation
    LEVELS = 16  # nesting that is handled in C. With the 3 levels of a decimal, it is far below `cbor.MAX_DEPTH`.

cdef struct Sink:
    unsigned char* data  # `on_stack`, or a block on the heap
    Py_ssize_t at
    Py_ssize_t capacity
    int rare  # items that Python has encoded
    unsigned char on_stack[ON_STACK]

cdef struct Source:
    const unsigned char* data
    Py_ssize_t at
    Py_ssize_t end
    int rare  # items that Python has decoded
    bint slow_path  # Python has to decode the whole value, or to refuse it

cdef bint put(Sink* sink, object item, int levels) except -1
cdef object get(Source* source, int levels, bint is_name)
cdef int get_fields(Source* source, dict fields, uint64_t count, int levels, bint only_text) except -1
cdef object read_name(const unsigned char* raw, Py_ssize_t size)


cdef inline void open_sink(Sink* sink, Py_ssize_t at) noexcept:
    sink.data = sink.on_stack
    sink.at = at
    sink.capacity = ON_STACK
    sink.rare = 0


cdef inline void close_sink(Sink* sink) noexcept:
    if sink.data != sink.on_stack:
        free(sink.data)
