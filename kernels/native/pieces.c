/* Half types for kernels that know only float32. A task widens a few rows, runs the kernel on them, and rounds what it
   has written. So the float32 numbers never leave the cache. The flags CUT and SUMMED_UP say which arrays take part.
   Other arrays of a half type, such as a bias, are widened once. */

enum { WIDENED = 1 << 12 }; /* numbers of each array at a time, if its rows are not longer */

typedef struct {
    const Kernel *kernel;
    const Argument *arguments;
    Size rows_of_piece, rows_of_task;
    const Argument *sums; /* or NULL */
    double *partial;      /* the sums of each task */
    const char **fault;
} Pieces;

INLINE Size row_length(const Argument *array) { return array->size / array->shape[0]; }

INLINE size_t buffer_bytes(const Argument *array, Size rows) {
    return array->type & HALVES ? round_up(rows * row_length(array) * sizeof(float), CACHE_LINE) : 0;
}

/* Let `piece` be some rows of an array. Those of a half type come to the `buffer`, with their numbers if they are read.
 */
static void cut_piece(Argument *piece, const Argument *array, Size first, Size rows, float *buffer, bool is_read) {
    Size start = first * row_length(array), bytes = array->type == BYTES ? 1 : array->type == FLOAT32 ? 4 : 8;
    piece->shape[0] = rows;
    piece->size = rows * row_length(array);
    if (array->type & HALVES) {
        piece->type = FLOAT32;
        piece->floats = buffer;
        if (is_read) widen(array, start, piece->size, buffer);
    } else {
        piece->bytes = array->bytes + start * bytes;
    }
}

static void pieces_work(const void *job, Size start, Size stop, void *scratch) {
    const Pieces *p = job;
    const Parameter *parameters = p->kernel->parameters;
    Argument piece[MOST_PARAMETERS];
    int count = 0;
    for (; parameters[count].name; count++) piece[count] = p->arguments[count];
    for (Size first = start; first < stop; first += p->rows_of_piece) {
        char *memory = scratch;
        for (int i = 0; i < count; i++) {
            if (!(parameters[i].takes & CUT) || !p->arguments[i].type) continue;
            Size rows = smaller(p->rows_of_piece, stop - first);
            cut_piece(piece + i, p->arguments + i, first, rows, (float *)memory, !(parameters[i].takes & WRITTEN));
            memory += buffer_bytes(p->arguments + i, p->rows_of_piece);
        }
        if (p->sums) piece[p->sums - p->arguments].data = memory;
        const char *fault = p->kernel->run(piece);
        if (fault) return __atomic_store_n(p->fault, fault, __ATOMIC_RELAXED);
        for (int i = 0; i < count; i++) {
            const Argument *array = p->arguments + i;
            if (parameters[i].takes & WRITTEN && array->type & HALVES)
                narrow(piece[i].floats, array, first * row_length(array), piece[i].size);
        }
        for (Size j = 0; p->sums && j < p->sums->size; j++)
            p->partial[start / p->rows_of_task * p->sums->size + j] += ((double *)memory)[j];
    }
}

/* Run a kernel whose arrays of a half type are all CUT: at once if there are none. */
static const char *run_pieces(const Kernel *kernel, const Argument *arguments) {
    const char *fault = NULL;
    Pieces p = {.kernel = kernel, .arguments = arguments, .fault = &fault};
    Size rows = 0, longest = 1;
    for (int i = 0; kernel->parameters[i].name; i++) {
        if (kernel->parameters[i].takes & SUMMED_UP) p.sums = arguments + i;
        if (!(arguments[i].type & HALVES) || !(rows = arguments[i].shape[0])) continue;
        longest = larger(longest, row_length(arguments + i));
    }
    if (!rows) return kernel->run(arguments);
    Size width = p.sums ? p.sums->size : 0;
    p.rows_of_piece =
        smaller(rows, larger(WIDENED / longest, p.sums ? 32 : 1)); /* sums must stay few beside the rows */
    p.rows_of_task = round_up(p.sums ? grain_of_sums(rows, longest) : grain_of(longest), p.rows_of_piece);
    size_t scratch = width * sizeof(double) + 1;
    for (int i = 0; kernel->parameters[i].name; i++) scratch += buffer_bytes(arguments + i, p.rows_of_piece);
    Size tasks = divide_up(rows, p.rows_of_task);
    if (p.sums && !(p.partial = calloc(tasks * width + 1, sizeof(double)))) return OUT_OF_MEMORY;
    const char *lack = run_tasks(pieces_work, &p, rows, p.rows_of_task, scratch);
    for (Size j = 0; j < width; j++) p.sums->doubles[j] = 0;
    for (Size task = 0; task < tasks; task++)
        for (Size j = 0; j < width; j++) p.sums->doubles[j] += p.partial[task * width + j];
    free(p.partial);
    return lack ? lack : fault;
}

/* Widen the arrays of a half type that are not CUT, and `run` the kernel. */
static const char *with_wide_vectors(const Kernel *kernel, const Argument *given,
                                     const char *(*run)(const Kernel *, const Argument *)) {
    Size count = 0, floats = 0;
    for (; kernel->parameters[count].name; count++)
        if (given[count].type & HALVES && !(kernel->parameters[count].takes & CUT)) floats += given[count].size + 1;
    if (!floats) return run(kernel, given);
    Argument arguments[MOST_PARAMETERS];
    float *memory = malloc(floats * sizeof(float)), *buffer = memory;
    if (!memory) return OUT_OF_MEMORY;
    for (int i = 0; i < count; i++) {
        arguments[i] = given[i];
        if (!(given[i].type & HALVES) || kernel->parameters[i].takes & CUT) continue;
        widen(given + i, 0, given[i].size, buffer);
        arguments[i].type = FLOAT32;
        arguments[i].floats = buffer;
        buffer += given[i].size;
    }
    const char *fault = run(kernel, arguments);
    free(memory);
    return fault;
}

static const char *run_whole_if_bfloat16(const Kernel *kernel, const Argument *arguments) {
    int types = 0;
    for (int i = 0; kernel->parameters[i].name; i++)
        if (kernel->parameters[i].takes & CUT && kernel->parameters[i].takes & HALVES) types |= arguments[i].type;
    return types == BFLOAT16 ? kernel->run(arguments) : run_pieces(kernel, arguments);
}

/* The caller of a kernel that knows only float32. */
static const char *in_pieces(const Kernel *kernel, const Argument *arguments) {
    return with_wide_vectors(kernel, arguments, run_pieces);
}

/* The caller of a kernel that also reads and writes bfloat16 itself, if all that may be CUT and half has that type.
   Where memory sets the pace, that is faster: it computes while the next numbers arrive. */
static const char *in_pieces_unless_bfloat16(const Kernel *kernel, const Argument *arguments) {
    return with_wide_vectors(kernel, arguments, run_whole_if_bfloat16);
}

/* Call an INLINE function whose first parameter is `bool half`, so that it is compiled for both types of an array. */
#define BY_TYPE(array, function, ...)                                                                                  \
    ((array).type == BFLOAT16 ? function(true, __VA_ARGS__) : function(false, __VA_ARGS__))
