/* Cache lines that are needed soon. The processor does not foresee jumps from one row to the next, and would wait for
   memory at each. So every tile prefetches some of these lines while it computes. */
#pragma once

#include "kernel.h"

enum { MOST_LINES = 3072, MOST_STRIPES = 8 };

/* Some `rows` of so many `bytes`, which are `step` bytes apart. */
typedef struct {
    uintptr_t first;
    Size bytes, step, rows;
} Stripes;

typedef struct {
    _Alignas(CACHE_LINE) Size next;
    Size count;
    Size pairs; /* of lines, for each register tile, or for each step of the tiles of bfloat16.h */
    uintptr_t lines[MOST_LINES];

    /* Those tiles are so fast that a list of lines would cost a tenth of their time. They count through stripes. */
    bool in_stripes;
    Size stripe_count;
    Stripes stripes[MOST_STRIPES];
    uintptr_t line, end; /* what is left of the present row */
} Ahead;

INLINE void clear_ahead(Ahead *ahead, bool in_stripes) {
    ahead->next = ahead->count = ahead->pairs = ahead->stripe_count = ahead->line = ahead->end = 0;
    ahead->in_stripes = in_stripes;
}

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

/* List the lines of some `rows` of `count` numbers, which are `step` numbers apart. */
static __attribute__((unused)) void look_at_rows(Ahead *ahead, const Argument *array, Size start, Size count, Size step,
                                                 Size rows) {
    if (step == count) {
        count *= rows;
        rows = 1;
    }
    if (!ahead->in_stripes) {
        for (Size row = 0; row < rows; row++) look_ahead(ahead, array, start + row * step, count);
    } else if (ahead->stripe_count < MOST_STRIPES && count > 0 && rows > 0) {
        Size bytes = bytes_of_number(array);
        uintptr_t first = (uintptr_t)number_at(array, start);
        ahead->stripes[ahead->stripe_count++] = (Stripes){first, count * bytes, step * bytes, rows};
        bool is_aligned = (first | step * bytes) % CACHE_LINE == 0;
        ahead->count += rows * (divide_up(count * bytes, CACHE_LINE) + !is_aligned);
    }
}

/* Prefetch the next lines of the stripes. */
INLINE void prefetch_stripes(Ahead *ahead, Size count) {
    uintptr_t line = ahead->line, end = ahead->end;
    for (; count > 0; count--, line += CACHE_LINE) {
        if (line >= end) {
            if (ahead->next == ahead->stripe_count) break;
            Stripes *stripes = ahead->stripes + ahead->next;
            line = stripes->first / CACHE_LINE * CACHE_LINE;
            end = stripes->first + stripes->bytes;
            stripes->first += stripes->step;
            ahead->next += --stripes->rows == 0;
        }
        __builtin_prefetch((const void *)line, 0, 2);
    }
    ahead->line = line;
    ahead->end = end;
}
