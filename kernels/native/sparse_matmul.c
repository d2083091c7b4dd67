/* The matrix product for an `a` that is mostly zeros, as after a ReLU. Defined in mpitrain/ops/matmul.py.

       out[i][j] = sum over the k with a[i][k] != 0 of a[i][k] * b[k][j]

   a is stored with its zeros. For a block of the depth, a task lists the other numbers of each row. Then it copies a
   piece of b that fits the first-level cache, and each row takes what it needs of that piece. A tile has one row, since
   two rows have their zeros in different places. A sum runs in the order of k, whatever the number of threads.

   Arrays may be bfloat16. Such a result has its sums in the scratch, and is rounded once. */

enum {
    SPARSE_VECTORS = LANES == 16 ? 8 : 12, /* sums in registers */
    SPARSE_COLUMNS = SPARSE_VECTORS * LANES,
    SPARSE_DEPTH = 64,  /* of a piece of b: 24 KiB, or 32 KiB with AVX-512 */
    SPARSE_ROWS = 128,  /* of a task */
    SPARSE_SUMS = 2048, /* columns of a task whose sums are in the scratch */
    ROWS_AHEAD = 4,     /* of the result, which are prefetched */
};

typedef struct {
    Argument a, b, out, add;
} SparseMatmul;

typedef struct {
    const SparseMatmul *given;
    Size block_rows, block_columns, column_blocks;
} SparseProduct;

/* A number of a, and where its row of b begins in a panel. */
typedef struct {
    float number;
    int32_t offset;
} Entry;

typedef struct {
    _Alignas(CACHE_LINE) float panels[SPARSE_DEPTH * SPARSE_COLUMNS];
    Entry entries[SPARSE_ROWS][SPARSE_DEPTH + CACHE_LINE / sizeof(Entry)]; /* so that rows differ in their cache sets */
    int counts[SPARSE_ROWS];
    Size b_offsets[SPARSE_DEPTH];
    _Alignas(CACHE_LINE) float sums[];
} SparseScratch;

INLINE float number_as(bool half, const void *numbers, Size at) {
    return half ? float_of((uint32_t)((const uint16_t *)numbers)[at] << 16) : ((const float *)numbers)[at];
}

/* List the numbers of each row of a block of a: those that are not zero, or `all`. */
INLINE void list_entries_of(bool half, const void *a, const Size *strides, Size rows, Size depth, bool all,
                            SparseScratch *scratch) {
    Size row_step = strides[0], step = strides[1];
    if (step == 1) {
        for (Size i = 0; i < rows; i++) {
            Entry *entry = scratch->entries[i];
            for (Size k = 0; k < depth; k++) {
                float number = number_as(half, a, i * row_step + k);
                *entry = (Entry){number, k * TILE_COLUMNS};
                entry += all | (number != 0);
            }
            scratch->counts[i] = entry - scratch->entries[i];
        }
        return;
    }
    memset(scratch->counts, 0, sizeof scratch->counts);
    for (Size k = 0; k < depth; k++)
        for (Size i = 0; i < rows; i++) {
            float number = number_as(half, a, i * row_step + k * step);
            int count = scratch->counts[i];
            scratch->entries[i][count] = (Entry){number, k * TILE_COLUMNS};
            scratch->counts[i] = count + (all | (number != 0));
        }
}

static void list_entries(const Argument *a, Size first, Size rows, Size depth, bool all, SparseScratch *scratch) {
    BY_TYPE(*a, list_entries_of, number_at(a, first), a->strides, rows, depth, all, scratch);
}

/* Return whether the sum of a piece of b is finite. If it is, so are all of its numbers. */
static bool has_finite_sum(const float *panels, Size depth) {
    Vector sums[SPARSE_VECTORS] = {0};
    for (Size k = 0; k < depth; k++)
#pragma GCC unroll 12
        for (int j = 0; j < SPARSE_VECTORS; j++) sums[j] += load(panels + k * SPARSE_COLUMNS + j * LANES, LANES);
    for (int j = 1; j < SPARSE_VECTORS; j++) sums[0] += sums[j];
    return isfinite(sum_of_lanes(sums[0]));
}

/* Some runs of `length` bytes, which are `step` bytes apart. */
typedef struct {
    const char *first;
    Size count, length, step;
} Runs;

/* Return the piece of b that begins at (k, column), as far as it lies inside b. */
static Runs piece_of(const Argument *b, Size k, Size column) {
    Size depth = smaller(SPARSE_DEPTH, b->shape[0] - k), columns = smaller(SPARSE_COLUMNS, b->shape[1] - column);
    if (depth <= 0) return (Runs){0};
    const char *first = number_at(b, k * b->strides[0] + column * b->strides[1]);
    Size bytes = bytes_of_number(b);
    if (b->strides[1] == 1) return (Runs){first, depth, columns * bytes, b->strides[0] * bytes};
    return (Runs){first, columns, depth * bytes, b->strides[1] * bytes};
}

/* Multiply the listed rows with the packed piece of b, and prefetch the `next` piece meanwhile. */
INLINE void multiply_rows(const SparseScratch *scratch, Size rows, Size depth, Size columns, float *c, Size c_step,
                          bool add, Runs next) {
    Size panel_step = panel_size(depth), run = 0, runs_a_row = divide_up(next.count, rows);
    for (Size i = 0; i < rows; i++, c += c_step) {
        for (Size stop = smaller(run + runs_a_row, next.count); run < stop; run++)
            for (Size j = 0; j < next.length; j += CACHE_LINE)
                __builtin_prefetch(next.first + run * next.step + j, 0, 2);
        Size later = i + ROWS_AHEAD < rows ? ROWS_AHEAD * c_step : (ROWS_AHEAD - rows) * c_step + SPARSE_COLUMNS;
        for (int j = 0; j < SPARSE_COLUMNS; j += CACHE_LINE / sizeof(float)) prefetch_beyond(c, later + j);
        Vector sums[SPARSE_VECTORS];
#pragma GCC unroll 12
        for (int j = 0; j < SPARSE_VECTORS; j++) sums[j] = splat(0);
        const Entry *entry = scratch->entries[i], *end = entry + scratch->counts[i];
#pragma GCC unroll 1
        for (; entry < end; entry++) {
            Vector number = splat(entry->number);
            const float *b = scratch->panels + entry->offset;
#pragma GCC unroll 12
            for (int j = 0; j < SPARSE_VECTORS; j++) {
                Vector part = load(b + j / TILE_VECTORS * panel_step + j % TILE_VECTORS * LANES, LANES);
                sums[j] = multiply_add(number, part, sums[j]);
            }
        }
#pragma GCC unroll 12
        for (int j = 0; j < SPARSE_VECTORS; j++) {
            Size n = smaller(LANES, columns - j * LANES);
            if (n > 0) store(c + j * LANES, add ? load(c + j * LANES, n) + sums[j] : sums[j], n);
        }
    }
}

INLINE Size sparse_sums_step(const SparseProduct *p) { return p->block_columns + CACHE_LINE / sizeof(float); }

static void sparse_product_work(const void *job, Size task, Size stop, void *memory) {
    const SparseProduct *p = job;
    const Argument *a = &p->given->a, *b = &p->given->b, *out = &p->given->out;
    SparseScratch *scratch = memory;
    Size row = task / p->column_blocks * p->block_rows, rows = smaller(p->block_rows, a->shape[0] - row);
    Size first = task % p->column_blocks * p->block_columns, end = smaller(first + p->block_columns, b->shape[1]);
    for (Size k = 0; k < SPARSE_DEPTH; k++) scratch->b_offsets[k] = k * b->strides[0];
    bool rounds = out->type == BFLOAT16;
    float *sums = rounds ? scratch->sums : out->floats + row * out->strides[0] + first;
    Size step = rounds ? sparse_sums_step(p) : out->strides[0];
    for (Size i = 0; rounds && p->given->add.integer && i < rows; i++)
        widen(out, (row + i) * out->strides[0] + first, end - first, sums + i * step);
    for (Size k = 0; k < a->shape[1]; k += SPARSE_DEPTH) {
        Size depth = smaller(SPARSE_DEPTH, a->shape[1] - k);
        Size of_a = row * a->strides[0] + k * a->strides[1];
        bool add = k > 0 || p->given->add.integer, lists_zeros = false;
        list_entries(a, of_a, rows, depth, lists_zeros, scratch);
        for (Size column = first; column < end; column += SPARSE_COLUMNS) {
            Size columns = smaller(SPARSE_COLUMNS, end - column);
            Size of_b = k * b->strides[0] + column * b->strides[1];
            if (columns < SPARSE_COLUMNS) memset(scratch->panels, 0, sizeof scratch->panels);
            pack_panels_of(b, of_b, scratch->b_offsets, depth, b->strides[1], columns, scratch->panels);
            /* Zero times infinity is NaN, and a run that diverges must be noticed. */
            if (!lists_zeros && (lists_zeros = !has_finite_sum(scratch->panels, depth)))
                list_entries(a, of_a, rows, depth, lists_zeros, scratch);
            bool is_last = column + columns == end;
            Runs next = piece_of(b, is_last ? k + depth : k, is_last ? first : column + columns);
            float *c = sums + column - first;
            if (columns == SPARSE_COLUMNS && depth == SPARSE_DEPTH) {
                multiply_rows(scratch, rows, SPARSE_DEPTH, SPARSE_COLUMNS, c, step, add, next);
            } else {
                multiply_rows(scratch, rows, depth, columns, c, step, add, next);
            }
            for (Size i = 0; rounds && k + depth == a->shape[1] && i < rows; i++)
                narrow(c + i * step, out, (row + i) * out->strides[0] + column, columns);
        }
    }
}

static const char *sparse_matmul(const void *arguments) {
    const SparseMatmul *given = arguments;
    Size rows = given->out.shape[0], columns = given->out.shape[1], threads = thread_count();
    if (given->out.size == 0) return NULL;
    if (last_axis_has_gaps(&given->out)) return "the last axis of out has gaps";
    if (given->a.shape[1] == 0) return "expected a depth of 1 or more";
    Size down = divide_up(rows, SPARSE_ROWS), across = threads == 1 ? 1 : divide_up(2 * threads, down);
    bool rounds = given->out.type == BFLOAT16;
    if (rounds) across = larger(across, divide_up(columns, SPARSE_SUMS));
    SparseProduct p = {given, block_size(rows, down, 1), block_size(columns, across, SPARSE_COLUMNS)};
    p.column_blocks = divide_up(columns, p.block_columns);
    Size tasks = divide_up(rows, p.block_rows) * p.column_blocks;
    size_t sums = rounds * p.block_rows * sparse_sums_step(&p) * sizeof(float);
    return run_tasks(sparse_product_work, &p, tasks, 1, sizeof(SparseScratch) + sums);
}

static const Kernel SPARSE_MATMUL = {"sparse_matmul",
                                     sparse_matmul,
                                     {{"a", FACTORS | STRIDED, "rd"},
                                      {"b", FACTORS | STRIDED, "dc"},
                                      {"out", FACTORS | STRIDED | WRITTEN, "rc"},
                                      {"add", INTEGER}}};
