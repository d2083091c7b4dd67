/* The matrix product, with bias and activation in the same pass. Defined in mpitrain/ops/matmul.py.

       out[stack, rows..., column] = f(sum over depth... of a[stack, rows..., depth...] b[stack, depth..., column] +
   bias)

   Rows and depth may each be several axes, with any strides. So the windows of an image are a matrix as they lie, and
   a convolution and both of its gradients are this product (mpitrain/ops/compiled_convolution.py).

   A task is a block of the result. It copies a block of b into panels, and runs strips of a along as many of them as
   stay in the second-level cache (Goto and van de Geijn 2008). The depth is cut by its own size and the result's alone,
   so the bits do not depend on the number of threads.

   b may be bfloat16: it becomes float32 on its way into the panels. */

enum {
    GROUP_ROWS = 8 * TILE_ROWS, /* of a, looked up and packed at a time */
    MOST_DEPTH = 384,           /* of a block: a strip of a and a panel of b share the first-level cache */
    SMALL_B = 48 << 10,         /* elements of b that fit a second-level cache of 512 KiB */
    MOST_ROWS = 2048,           /* of a block */
    FEW_ROWS = 128,             /* below which b is hardly used before its next block is due: blocks are smaller then */
    LEAST_TASK = 1 << 18,       /* multiply-adds */
    SMALL_RESULT = 1 << 15,     /* elements; for a smaller one, threads also share the depth */
    SMALL_FACTORS = 1 << 14,    /* elements of both, up to which prefetching costs more than it saves */
    MOST_PARTS = 16,
};

/* A block of b has PACKED_B elements, and a group of rows runs along CACHED_B of them at a time. The wider a block is,
   the fewer times a is packed. But processors with AVX-512 have a second-level cache of 1 MiB or more: there it is
   faster to keep a whole block in it, and to read the rows of a where they are. For the rows of a microbatch, that
   cache holds the prefetched next block most of the time, too: blocks have BRIEF_B elements then. */
#if LANES == 16
enum { PACKED_B = 128 << 10, BRIEF_B = 72 << 10, CACHED_B = PACKED_B, PACKS_ROWS = false };
#else
enum { PACKED_B = 288 << 10, BRIEF_B = PACKED_B, CACHED_B = SMALL_B, PACKS_ROWS = true };
#endif

/* Some axes of an array, counted through as one. */
typedef struct {
    int count;
    Size shape[MOST_AXES], strides[MOST_AXES], size;
} Axes;

/* Return `count` axes of an array. Those that continue one another become one. */
static Axes axes_of(const Argument *array, int first, int count) {
    Axes axes = {.count = 1, .shape = {1}, .strides = {1}, .size = 1};
    for (int axis = first; axis < first + count; axis++) {
        Size size = array->shape[axis], stride = array->strides[axis];
        if (size == 1) continue;
        if (axes.size > 1 && axes.strides[axes.count - 1] != size * stride) axes.shape[axes.count++] = 1;
        axes.shape[axes.count - 1] *= size;
        axes.strides[axes.count - 1] = stride;
        axes.size *= size;
    }
    return axes;
}

static bool same_sizes(const Size *a, const Size *b, int count) { return !memcmp(a, b, count * sizeof(Size)); }

/* Write the offsets of `count` elements, from number `start` on. */
static void list_offsets(const Axes *axes, Size start, Size count, Size *offsets) {
    Size index[MOST_AXES], offset = 0;
    int last = axes->count - 1;
    for (int axis = last; axis >= 0; axis--) {
        index[axis] = axis ? start % axes->shape[axis] : start;
        start = axis ? start / axes->shape[axis] : 0;
        offset += index[axis] * axes->strides[axis];
    }
    while (count) {
        Size run = smaller(count, axes->shape[last] - index[last]), stride = axes->strides[last];
        for (Size i = 0; i < run; i++, offset += stride) *offsets++ = offset;
        count -= run;
        index[last] += run;
        for (int axis = last; axis > 0 && index[axis] == axes->shape[axis]; axis--) {
            offset += axes->strides[axis - 1] - index[axis] * axes->strides[axis];
            index[axis] = 0;
            index[axis - 1]++;
        }
    }
}

/* Copy four numbers of each of the six rows of a strip, column after column. */
INLINE void transpose_strip(const float *a, const Size *rows, float *strip) {
    Four low[3], high[3], *to = (Four *)strip;
    for (int i = 0; i < 3; i++) {
        Four even = *(Four *)(a + rows[2 * i]), odd = *(Four *)(a + rows[2 * i + 1]);
        low[i] = SHUFFLE(even, odd, 0, 4, 1, 5);
        high[i] = SHUFFLE(even, odd, 2, 6, 3, 7);
    }
    to[0] = SHUFFLE(low[0], low[1], 0, 1, 4, 5);
    to[1] = SHUFFLE(low[2], low[0], 0, 1, 6, 7);
    to[2] = SHUFFLE(low[1], low[2], 2, 3, 6, 7);
    to[3] = SHUFFLE(high[0], high[1], 0, 1, 4, 5);
    to[4] = SHUFFLE(high[2], high[0], 0, 1, 6, 7);
    to[5] = SHUFFLE(high[1], high[2], 2, 3, 6, 7);
}

/* Copy a[rows[i] + offsets[k]] into strips of depth x TILE_ROWS. */
static void pack_strips(const float *a, const Size *rows, Size count, const Size *offsets, Size depth, float *strips) {
    bool in_fours = true;
    for (Size k = 0; in_fours && k + 4 <= depth; k += 4) in_fours = are_four_in_a_row(offsets + k);
    for (Size first = 0, run; first < count; first += run, strips += run * depth) {
        for (run = 1; first + run < count && rows[first + run] == rows[first] + run;) run++;
        run -= run % TILE_ROWS; /* whole strips whose rows are adjacent */
        for (Size k = 0; k < depth && run; k++) {
            const float *from = a + rows[first] + offsets[k], *end = from + run;
            const float *later = a + rows[first] + offsets[smaller(k + 8, depth - 1)];
            for (Size i = 0; i < run; i += CACHE_LINE / sizeof(float)) __builtin_prefetch(later + i);
            __builtin_prefetch(later + run - 1);
            for (float *to = strips + k * TILE_ROWS; from < end; from += TILE_ROWS, to += depth * TILE_ROWS)
                memcpy(to, from, TILE_ROWS * sizeof(float));
        }
        if (run) continue;
        run = smaller(TILE_ROWS, count - first);
        Size done = in_fours && run == TILE_ROWS ? depth - depth % 4 : 0;
        for (Size k = 0; k < done; k += 4) transpose_strip(a + offsets[k], rows + first, strips + k * TILE_ROWS);
        for (Size i = 0; i < run; i++)
            for (Size k = done; k < depth; k++) strips[k * TILE_ROWS + i] = a[rows[first + i] + offsets[k]];
    }
}

typedef uint16_t Halves __attribute__((vector_size(2 * LANES)));
typedef uint32_t FourWords __attribute__((vector_size(16)));

INLINE Vector load_bfloat16(const uint16_t *from) {
    Halves halves;
    memcpy(&halves, from, sizeof halves);
    return (Vector)(CONVERTED(halves, Words) << 16);
}

/* Copy 8 adjacent numbers of each of 4 columns into 8 rows of a panel. They are transposed in pairs. */
INLINE void transpose_bfloat16(const uint16_t *from, Size step, float *to) {
    Four pairs[4];
    FourWords rows[4];
    for (int i = 0; i < 4; i++) memcpy(pairs + i, from + i * step, sizeof *pairs);
    transpose_four((float *)pairs, 4, (float *)rows, 4);
    int low = __BYTE_ORDER__ == __ORDER_BIG_ENDIAN__; /* which of a pair is in the low bits */
    for (int i = 0; i < 4; i++) {
        *(Four *)(to + (2 * i + low) * TILE_COLUMNS) = (Four)(rows[i] << 16);
        *(Four *)(to + (2 * i + 1 - low) * TILE_COLUMNS) = (Four)(rows[i] & 0xFFFF0000u);
    }
}

/* Do what pack_panels does, for a b of bfloat16. */
static void pack_bfloat16(const uint16_t *b, const Size *offsets, Size depth, Size step, Size columns, float *panels) {
    Size done = step == 1 ? columns - columns % TILE_COLUMNS : 0;
    for (Size k = 0; k < depth && done; k++) {
        const uint16_t *from = b + offsets[k], *later = b + offsets[smaller(k + 8, depth - 1)];
        float *to = panels + k * TILE_COLUMNS;
        for (Size j = 0; j < done; j += TILE_COLUMNS, to += panel_size(depth)) {
            for (int i = 0; i < TILE_COLUMNS; i += CACHE_LINE / sizeof *b) __builtin_prefetch(later + j + i);
            for (int i = 0; i < TILE_COLUMNS; i += LANES) store(to + i, load_bfloat16(from + j + i), LANES);
        }
    }
    Size adjacent = 1; /* numbers at the beginning of a column */
    while (adjacent < depth && offsets[adjacent] == offsets[0] + adjacent) adjacent++;
    for (Size j = done; j < round_up(columns, LANES); j += 4) {
        float *to = panels + j / TILE_COLUMNS * panel_size(depth) + j % TILE_COLUMNS;
        Size k = 0;
        for (; j + 4 <= columns && k + 8 <= adjacent; k += 8) {
            __builtin_prefetch(b + offsets[k] + smaller(j + 8 + k / 8 % 4, columns - 1) * step);
            transpose_bfloat16(b + offsets[k] + j * step, step, to + k * TILE_COLUMNS);
        }
        for (; k < depth; k++)
            for (int i = 0; i < 4; i++)
                to[k * TILE_COLUMNS + i] =
                    j + i < columns ? float_of((uint32_t)b[offsets[k] + (j + i) * step] << 16) : 0;
    }
}

typedef struct {
    Argument a, b, out, bias, slope, activation, add, unfused;
} Matmul;

typedef struct {
    const Matmul *given;
    Axes a_rows, a_depth, b_depth, out_rows;
    Size rows, depth, columns, b_step;
    Size block_rows, block_depth, block_columns, part_depth;
    Size row_blocks, column_blocks, parts, tasks;
    bool packs_a;
    float *partial; /* stack x parts x rows x columns, if the depth is shared */
} Product;

/* The scratch of a thread. */
typedef struct {
    Size a_offsets[MOST_DEPTH], b_offsets[MOST_DEPTH], packed_offsets[MOST_DEPTH];
    Ahead ahead;
    _Alignas(CACHE_LINE) float strips[GROUP_ROWS * MOST_DEPTH];
    _Alignas(CACHE_LINE) float panels[]; /* and behind them the bias */
} ProductScratch;

/* A block of the result, and a block of the depth. */
typedef struct {
    Size task, stack, part, first_row, end_row, column, columns, first_k, end_k, k, depth;
    Size a, b; /* where the stack begins in a, and its first column in b */
} Block;

static Block first_block(const Product *p, Size task) {
    const Argument *a = &p->given->a, *b = &p->given->b;
    Block block = {.task = task, .column = task % p->column_blocks * p->block_columns};
    block.columns = smaller(p->block_columns, p->columns - block.column);
    task /= p->column_blocks;
    block.first_row = task % p->row_blocks * p->block_rows;
    block.end_row = smaller(block.first_row + p->block_rows, p->rows);
    task /= p->row_blocks;
    block.part = task % p->parts;
    block.k = block.first_k = block.part * p->part_depth;
    block.end_k = smaller(block.k + p->part_depth, p->depth);
    block.depth = smaller(p->block_depth, block.end_k - block.k);
    block.stack = task / p->parts;
    block.a = block.stack * a->strides[0];
    block.b = block.stack * b->strides[0] + block.column * p->b_step;
    return block;
}

/* Return the block that this thread will most likely compute next. After the last one, that is the first. */
static Block next_block(const Product *p, Block block) {
    block.k += block.depth;
    block.depth = smaller(p->block_depth, block.end_k - block.k);
    return block.depth ? block : first_block(p, (block.task + 1) % p->tasks);
}

/* Look ahead to some runs of `length` numbers of an array, whose offsets count from its number `base`. */
static void look_at_runs(Ahead *ahead, const Argument *array, Size base, const Axes *runs, Size first, Size count,
                         Size length) {
    Size offsets[MOST_DEPTH], bytes = array->type == BFLOAT16 ? 2 : 4;
    count = smaller(count, MOST_DEPTH);
    if (runs->count == 1 && runs->strides[0] == length) {
        look_at_bytes(ahead, array->bytes + (base + first * length) * bytes, count * length * bytes);
        return;
    }
    list_offsets(runs, first, count, offsets);
    for (Size i = 0; i < count; i++) look_at_bytes(ahead, array->bytes + (base + offsets[i]) * bytes, length * bytes);
}

static Size offset_of(const Axes *axes, Size number) {
    Size offset;
    list_offsets(axes, number, 1, &offset);
    return offset;
}

INLINE bool is_one_run(const Axes *axes) { return axes->count == 1 && axes->strides[0] == 1; }

/* List what the tiles of a group of rows prefetch: the next group of a, and in the last groups of a block, the next
   block of b. */
static void plan_ahead(const Product *p, const Block *block, const Block *next, Size row, Ahead *ahead) {
    const Argument *a = &p->given->a, *b = &p->given->b;
    ahead->next = ahead->count = ahead->pairs = 0;
    if (a->size + b->size <= SMALL_FACTORS) return;
    Size rows = smaller(GROUP_ROWS, block->end_row - row), left = block->end_row - row;
    const Block *of_a = rows < left ? block : next;
    Size first = rows < left ? row + rows : next->first_row, count = smaller(GROUP_ROWS, of_a->end_row - first);
    if (is_one_run(&p->a_depth)) {
        look_at_runs(ahead, a, of_a->a + of_a->k, &p->a_rows, first, count, of_a->depth);
    } else if (is_one_run(&p->a_rows)) {
        look_at_runs(ahead, a, of_a->a + first, &p->a_depth, of_a->k, of_a->depth, count);
    }
    Size last_rows = smaller(3 * GROUP_ROWS, block->end_row - block->first_row);
    if (left - rows < last_rows) {
        Size runs = p->b_step == 1 ? next->depth : next->columns;
        Size from = runs - runs * smaller(left, last_rows) / last_rows, to = runs - runs * (left - rows) / last_rows;
        Axes columns = {1, {p->columns}, {p->b_step}, p->columns};
        if (p->b_step == 1) {
            look_at_runs(ahead, b, next->b, &p->b_depth, next->k + from, to - from, next->columns);
        } else if (is_one_run(&p->b_depth)) {
            look_at_runs(ahead, b, next->b + next->k, &columns, from, to - from, next->depth);
        }
    }
    ahead->pairs = divide_up(ahead->count, 2 * divide_up(rows, TILE_ROWS) * divide_up(block->columns, TILE_COLUMNS));
}

/* Return the size of equal blocks, a multiple of `unit`, for so many of them. */
static Size block_size(Size size, Size blocks, Size unit) { return round_up(divide_up(size, blocks), unit); }

/* Run a group of rows along the packed block of b. `bias` is that of the block's columns, or NULL. */
static void multiply_group(const Product *p, const Block *block, Size row, const float *bias, Strip *strip,
                           ProductScratch *scratch) {
    const Matmul *given = p->given;
    Size count = smaller(GROUP_ROWS, block->end_row - row), a_rows[GROUP_ROWS], out_rows[GROUP_ROWS];
    const float *a = given->a.floats + block->a;
    list_offsets(&p->a_rows, row, count, a_rows);
    list_offsets(&p->out_rows, row, count, out_rows);
    if (p->packs_a) pack_strips(a, a_rows, count, scratch->a_offsets, block->depth, scratch->strips);
    float *out = given->out.floats + block->stack * given->out.strides[0];
    if (p->partial) {
        out = p->partial + (block->stack * p->parts + block->part) * p->rows * p->columns;
        for (Size i = 0; i < count; i++) out_rows[i] = (row + i) * p->columns;
    }
    bool activates = given->activation.integer != IDENTITY && block->k + block->depth == p->depth;
    Size widest = block_size(block->columns, divide_up(block->columns * p->block_depth, CACHED_B), TILE_COLUMNS);
    for (Size column = 0; column < block->columns; column += widest) {
        strip->columns = smaller(widest, block->columns - column);
        strip->b = scratch->panels + column / TILE_COLUMNS * strip->panel_step;
        strip->bias = bias ? bias + column : NULL;
        for (Size first = 0; first < count; first += TILE_ROWS) {
            strip->rows = smaller(TILE_ROWS, count - first);
            for (int i = 0; i < strip->rows; i++) {
                strip->a[i] = p->packs_a ? scratch->strips + first * block->depth + i : a + a_rows[first + i];
                strip->c[i] = out + out_rows[first + i] + block->column + column;
            }
            multiply_strip(strip);
            for (int i = 0; activates && i < strip->rows; i++) {
                Size place = (block->stack * p->rows + row + first + i) * p->columns + block->column + column;
                float *slope = given->slope.floats ? given->slope.floats + place : NULL;
                activate(given->activation.integer, strip->c[i], NULL, strip->c[i], slope, strip->columns);
            }
        }
    }
}

static void product_work(const void *job, Size task, Size stop, void *memory) {
    const Product *p = job;
    const Matmul *given = p->given;
    ProductScratch *scratch = memory;
    Block block = first_block(p, task);
    Strip strip = {.ahead = &scratch->ahead};
    strip.unfused = given->unfused.integer;
    strip.packed = p->packs_a;
    strip.offsets = p->packs_a ? scratch->packed_offsets : scratch->a_offsets;
    for (Size k = 0; p->packs_a && k < p->block_depth; k++) scratch->packed_offsets[k] = k * TILE_ROWS;
    float *bias = given->bias.floats ? scratch->panels + p->block_depth * p->block_columns : NULL;
    if (bias) {
        const float *from = given->bias.floats + block.stack * p->columns + block.column;
        FOR_VECTORS(j, n, block.columns, { store(bias + j, load(from + j, n), LANES); });
    }
    for (bool last = false; !last;) {
        Block next = next_block(p, block);
        strip.depth = block.depth;
        strip.panel_step = panel_size(block.depth);
        strip.add = block.k > block.first_k || (given->add.integer && !p->partial);
        list_offsets(&p->a_depth, block.k, block.depth, scratch->a_offsets);
        list_offsets(&p->b_depth, block.k, block.depth, scratch->b_offsets);
        const Size *offsets = scratch->b_offsets;
        if (given->b.type == BFLOAT16) {
            pack_bfloat16(given->b.halves + block.b, offsets, block.depth, p->b_step, block.columns, scratch->panels);
        } else {
            pack_panels(given->b.floats + block.b, offsets, block.depth, p->b_step, block.columns, scratch->panels);
        }
        for (Size row = block.first_row; row < block.end_row; row += GROUP_ROWS) {
            plan_ahead(p, &block, &next, row, &scratch->ahead);
            multiply_group(p, &block, row, block.k == 0 ? bias : NULL, &strip, scratch);
        }
        last = block.k + block.depth == block.end_k;
        block = next;
    }
}

/* Add the parts of the depth, in their order. */
static void add_parts_work(const void *job, Size start, Size stop, void *scratch) {
    const Product *p = job;
    const Argument *out = &p->given->out;
    for (Size number = start; number < stop; number++) {
        Size stack = number / p->rows, row = number % p->rows;
        float *to = out->floats + stack * out->strides[0] + offset_of(&p->out_rows, row);
        const float *from = p->partial + (stack * p->parts * p->rows + row) * p->columns;
        add_parts(from, p->parts, p->rows * p->columns, p->columns, to, p->given->add.integer);
    }
}

static void cut_into_blocks(Product *p, Size stacks) {
    bool few = p->rows < FEW_ROWS, transposed = p->a_depth.strides[p->a_depth.count - 1] != 1;
    bool in_fours = p->a_depth.count == 1 || p->a_depth.shape[p->a_depth.count - 1] % 4 == 0;
    Size deepest = few ? 160 : transposed ? 256 : MOST_DEPTH;
    p->block_depth = block_size(p->depth, divide_up(p->depth, deepest), 4);
    Size depth_blocks = divide_up(p->depth, p->block_depth), result = stacks * p->rows * p->columns;
    bool shares_depth = result <= SMALL_RESULT && p->given->activation.integer == IDENTITY && depth_blocks >= 4;
    Size parts = shares_depth ? smaller(depth_blocks / 2, smaller(MOST_PARTS, 4 * SMALL_RESULT / result)) : 1;
    p->part_depth = divide_up(depth_blocks, parts) * p->block_depth;
    p->parts = divide_up(p->depth, p->part_depth);

    Size packed = few ? (Size)SMALL_B : p->rows < 2 * FEW_ROWS ? BRIEF_B : PACKED_B;
    Size widest = larger(packed / p->block_depth / TILE_COLUMNS, 1) * TILE_COLUMNS;
    Size across = divide_up(p->columns, widest), down = divide_up(p->rows, MOST_ROWS), threads = thread_count();
    Size wanted = threads == 1 ? 1 : smaller(4 * threads, (double)result * p->depth / LEAST_TASK);
    while (stacks * p->parts * across * down < wanted) {
        if (p->columns / across > larger(p->rows / down, 2 * TILE_COLUMNS)) {
            across *= 2;
        } else {
            down *= 2;
        }
    }
    p->block_columns = block_size(p->columns, across, TILE_COLUMNS);
    p->block_rows = block_size(p->rows, down, TILE_ROWS);
    p->column_blocks = divide_up(p->columns, p->block_columns);
    p->row_blocks = divide_up(p->rows, p->block_rows);
    p->tasks = stacks * p->parts * p->row_blocks * p->column_blocks;
    /* Else packing costs more than it saves. */
    p->packs_a = p->block_columns >= 4 * TILE_COLUMNS && (transposed || (PACKS_ROWS && in_fours));
}

/* Fill in the axes and sizes of a product. Return NULL, or what does not fit. */
static const char *describe_product(const Matmul *given, Product *product) {
    const Argument *a = &given->a, *b = &given->b, *out = &given->out;
    int row_axes = out->axes - 2, depth_axes = b->axes - 2;
    if (row_axes < 1 || depth_axes < 1 || a->axes != 1 + row_axes + depth_axes) return "the numbers of axes do not fit";
    Product p = {.given = given,
                 .a_rows = axes_of(a, 1, row_axes),
                 .a_depth = axes_of(a, 1 + row_axes, depth_axes),
                 .b_depth = axes_of(b, 1, depth_axes),
                 .out_rows = axes_of(out, 1, row_axes)};
    Size stacks = out->shape[0];
    p.rows = p.a_rows.size;
    p.depth = p.a_depth.size;
    p.b_step = b->strides[b->axes - 1];
    p.columns = out->shape[out->axes - 1];
    if (a->shape[0] != stacks || b->shape[0] != stacks || b->shape[b->axes - 1] != p.columns ||
        !same_sizes(a->shape + 1, out->shape + 1, row_axes) ||
        !same_sizes(a->shape + 1 + row_axes, b->shape + 1, depth_axes))
        return "the shapes of a, b and out do not fit";
    if (given->bias.data && given->bias.size != stacks * p.columns) return "expected a bias for each column";
    if (given->slope.data && given->slope.size != out->size) return "expected a slope for each element of out";
    if (!is_activation(given->activation.integer)) return "unknown activation";
    if (last_axis_has_gaps(out)) return "the last axis of out has gaps";
    if (out->size && p.depth == 0) return "expected a depth of 1 or more";
    *product = p;
    return NULL;
}

static const char *matmul(const void *arguments) {
    Product p;
    const char *fault = describe_product(arguments, &p);
    if (fault || p.given->out.size == 0) return fault;
    const Argument *out = &p.given->out;
    Size stacks = out->shape[0];
    cut_into_blocks(&p, stacks);
    if (p.parts > 1 && !(p.partial = malloc(p.parts * out->size * sizeof(float)))) return OUT_OF_MEMORY;
    size_t scratch = sizeof(ProductScratch) + (p.block_depth + 1) * p.block_columns * sizeof(float);
    fault = run_tasks(product_work, &p, p.tasks, 1, scratch);
    if (p.partial && !fault) fault = run_tasks(add_parts_work, &p, stacks * p.rows, grain_of(p.parts * p.columns), 0);
    free(p.partial);
    return fault;
}

#define PRODUCT_PARAMETERS                                                                                             \
    {"a", FLOAT32 | STRIDED}, {"b", FLOAT32 | BFLOAT16 | STRIDED}, {"out", FLOAT32 | STRIDED | WRITTEN},               \
        {"bias", FLOAT32 | OPTIONAL}, {"slope", FLOAT32 | WRITTEN | OPTIONAL}, {"activation", INTEGER}, {              \
        "add", INTEGER                                                                                                 \
    }

static const Kernel MATMUL = {"matmul", matmul, {PRODUCT_PARAMETERS, {"unfused", INTEGER}}};
