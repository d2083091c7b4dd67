/* What a kernel is: a function, and a list of parameters by which module.c checks its arguments.

   A kernel sees no Python object and runs without the GIL. Its file is compiled once for each path (path.h). */
#pragma once

#include <float.h>
#include <math.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

#ifdef __FAST_MATH__
#error "-ffast-math gives wrong results here: the kernels rely on how operations round, and on NaN"
#endif

typedef ptrdiff_t Size;

enum { MOST_AXES = 8, MOST_PARAMETERS = 20, CACHE_LINE = 64 };

/* What a parameter takes: one or more types of elements, or a number; then the options. */
enum {
    FLOAT32 = 1 << 0,
    FLOAT64 = 1 << 1,
    FLOAT16 = 1 << 2,
    BFLOAT16 = 1 << 3, /* passed as uint16, since the buffer protocol has no name for it */
    INT64 = 1 << 4,
    BYTES = 1 << 5, /* uint8 or bool */
    NUMBER = 1 << 6,
    INTEGER = 1 << 7,
    WRITTEN = 1 << 8,
    OPTIONAL = 1 << 9,   /* may be None; its data are NULL then */
    STRIDED = 1 << 10,   /* need not be contiguous */
    CUT = 1 << 11,       /* pieces.c may cut it along its first axis; else it widens a half type as a whole */
    SUMMED_UP = 1 << 12, /* float64 sums over that axis: those of the pieces are added */
    HALVES = FLOAT16 | BFLOAT16,
    FLOATS = FLOAT32 | HALVES,
    FACTORS = FLOAT32 | BFLOAT16, /* what products take */
};

typedef struct {
    const char *name;
    int takes;
    const char *axes; /* a letter for each; axes with the same letter must have the same size. NULL: any shape */
} Parameter;

/* An array or a number. Strides count elements. */
typedef struct {
    union {
        void *data;
        float *floats;
        double *doubles;
        uint16_t *halves;
        int64_t *integers;
        uint8_t *bytes;
    };
    int type, axes;
    Size size, shape[MOST_AXES], strides[MOST_AXES];
    double number;
    int64_t integer;
} Argument;

/* A call of a step of optimisers.c whose vectors are a range of longer ones, from `start` on. */
typedef struct {
    const struct Kernel *kernel;
    const void *arguments;
    Size start;
} Placed;

/* `run` gets a struct with an Argument for each parameter. It returns NULL, or what is wrong.
   If there is a `caller`, that is called instead, and calls `run`.
   A step of an optimiser has a `formula`, and may run `together` with others over vectors of some length. */
typedef struct Kernel {
    const char *name;
    const char *(*run)(const void *arguments);
    Parameter parameters[MOST_PARAMETERS + 1];
    const char *(*caller)(const struct Kernel *kernel, const Argument *arguments);
    const void *formula;
    const char *(*together)(const Placed *calls, Size count, Size length);
} Kernel;

extern const char OUT_OF_MEMORY[];

/* Does the items from `start` to `stop` of a job, and may use the scratch meanwhile. */
typedef void Work(const void *job, Size start, Size stop, void *scratch);

/* Cut `count` items into tasks of `grain` items, and do them on all threads. Return NULL, or OUT_OF_MEMORY.

   The cuts do not depend on the number of threads. So a sum has the same bits for any number, if each task writes its
   own part of it, at start / grain, and the caller adds the parts in order. */
const char *run_tasks(Work *work, const void *job, Size count, Size grain, size_t scratch_bytes);

int thread_count(void);
void set_thread_count(int threads);

#define PRAGMA_OF(text) _Pragma(#text)
#define PRAGMA(text) PRAGMA_OF(text)

#define INLINE static inline __attribute__((always_inline))

/* Elements of a task that makes one pass over them: some 10 us, against 1 us to hand it to another thread. */
enum { GRAIN = 1 << 15 };

INLINE Size smaller(Size a, Size b) { return a < b ? a : b; }
INLINE Size larger(Size a, Size b) { return a > b ? a : b; }
INLINE Size divide_up(Size a, Size b) { return (a + b - 1) / b; }
INLINE Size round_up(Size a, Size b) { return divide_up(a, b) * b; }

INLINE uint32_t bits_of(float x) {
    uint32_t bits;
    memcpy(&bits, &x, sizeof bits);
    return bits;
}

INLINE float float_of(uint32_t bits) {
    float x;
    memcpy(&x, &bits, sizeof x);
    return x;
}

/* Of an array of float32 or a half type. */
INLINE Size bytes_of_number(const Argument *array) { return array->type == FLOAT32 ? 4 : 2; }
INLINE void *number_at(const Argument *array, Size offset) { return array->bytes + offset * bytes_of_number(array); }

/* Return the first cache line of memory that has one to spare. What aligned_alloc cuts off instead would keep glibc
   from using the same memory for the next call. */
INLINE void *aligned(char *memory) { return memory + -(uintptr_t)memory % CACHE_LINE; }

INLINE bool last_axis_has_gaps(const Argument *array) {
    return array->size && array->shape[array->axes - 1] > 1 && array->strides[array->axes - 1] != 1;
}

/* Return how many rows of this width make a task. */
INLINE Size grain_of(Size width) { return divide_up(GRAIN, larger(width, 1)); }

/* The same for a task that keeps sums of columns: these must stay few beside the rows. */
INLINE Size grain_of_sums(Size rows, Size width) { return larger(larger(grain_of(width), 32), divide_up(rows, 128)); }
