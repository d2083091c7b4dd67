/* Cache lines that are needed soon. The processor does not foresee jumps from one row to the next, and would wait for
   memory at each. So every tile prefetches some of these lines while it computes. */
#pragma once

#include "kernel.h"

enum { MOST_LINES = 3072 };

typedef struct {
    _Alignas(CACHE_LINE) Size next;
    Size count;
    Size pairs; /* of lines, for each register tile, or for each step of the tiles of bfloat16.h */
    uintptr_t lines[MOST_LINES];
} Ahead;

/* List the lines of `count` bytes, as far as the list takes them. */
INLINE void look_at_bytes(Ahead *ahead, const void *bytes, Size count) {
    uintptr_t line = (uintptr_t)bytes / CACHE_LINE * CACHE_LINE, end = (uintptr_t)bytes + count;
    Size lines = smaller((end - line + CACHE_LINE - 1) / CACHE_LINE, MOST_LINES - ahead->count);
    uintptr_t *list = ahead->lines + ahead->count;
    ahead->count += lines;
    for (Size i = 0; i < lines; i++) list[i] = line + i * CACHE_LINE;
}

/* List the lines of `count` numbers of an array, from number `start` on. */
INLINE void look_ahead(Ahead *ahead, const Argument *array, Size start, Size count) {
    look_at_bytes(ahead, number_at(array, start), count * bytes_of_number(array));
}
