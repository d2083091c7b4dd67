/* The matrix product, with bias and activation in the same pass. Defined in mpitrain/ops/matmul.py.

       out[stack, rows..., column] = f(sum over depth... of a[stack, rows..., depth...] b[stack, depth..., column] +
   bias)

   Rows and depth may each be several axes, with any strides. So the windows of an image are a matrix as they lie, and
   a convolution and both of its gradients are this product (mpitrain/ops/compiled_convolution.py).

   A task is a block of the result. It copies a block of b into panels, and runs strips of a along as many of them as
   stay in the second-level cache (Goto and van de Geijn 2008). The depth is cut by its own size and the result's alone,
   so the bits do not depend on the number of threads.

   Each array may be bfloat16; sums are always float32. If both factors are, they can go to the `tiles` of bfloat16.h.
   Else they become float32 while they are packed. Tiles, and results of bfloat16, have their sums in the scratch, from
   where each is rounded once. */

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
    TILES_DEPTH = 1536,          /* of a block for any tiles, at most */
    TILES_ROWS = 4 * STEP_LINES, /* of a group, at most */
    SUMMED_ROWS = 1024,          /* of a block whose sums wait in the scratch for the next block of the depth */
    WIDE_STEP = MOST_DEPTH + CACHE_LINE / sizeof(float), /* between widened rows of a, for different cache sets */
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

typedef struct {
    Argument a, b, out, bias, slope, activation, add, unfused, tiles;
} Matmul;

typedef struct {
    const Matmul *given;
    Axes a_rows, a_depth, b_depth, out_rows;
    Size rows, depth, columns, b_step;
    Size block_rows, block_depth, block_columns, part_depth;
    Size row_blocks, column_blocks, parts, tasks;
    bool packs_a;
    const Tiles *tiles;   /* or NULL */
    PackedStep *packed_a; /* all of it, if it is packed beforehand: stack x blocks of the depth x groups x steps */
    Size group_rows;
    Size sums_step, sums_rows; /* of the sums in the scratch; 0 if they are in `out` or `partial` */
    float *partial;            /* stack x parts x part_rows x part_columns, if the depth is shared */
    Size part_rows, part_columns;
} Product;

/* The scratch of a thread. */
typedef struct {
    Size a_offsets[TILES_DEPTH], b_offsets[TILES_DEPTH], packed_offsets[MOST_DEPTH], wide_offsets[MOST_DEPTH];
    Ahead ahead;
    float *bias, *sums; /* behind the panels */
    Size *columns;      /* their offsets in b, for tiles */
    union {
        _Alignas(CACHE_LINE) float strips[GROUP_ROWS * MOST_DEPTH];
        PackedStep steps[TILES_DEPTH / STEP_DEPTH];
    };
    _Alignas(CACHE_LINE) float panels[];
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
    Size offsets[MOST_DEPTH];
    if (runs->count == 1) look_at_rows(ahead, array, base + first * runs->strides[0], length, runs->strides[0], count);
    if (runs->count == 1 || ahead->in_stripes) return;
    count = smaller(count, MOST_DEPTH);
    list_offsets(runs, first, count, offsets);
    for (Size i = 0; i < count; i++) look_ahead(ahead, array, base + offsets[i], length);
}

static Size offset_of(const Axes *axes, Size number) {
    Size offset;
    list_offsets(axes, number, 1, &offset);
    return offset;
}

INLINE bool is_one_run(const Axes *axes) { return axes->count == 1 && axes->strides[0] == 1; }

INLINE bool is_transposed(const Product *p) { return p->a_depth.strides[p->a_depth.count - 1] != 1; }

/* Return whether the sums are apart from `out`, and need `finish_row`. */
INLINE bool has_own_sums(const Product *p) { return p->tiles || p->given->out.type == BFLOAT16; }

/* Return whether a block completes its sums. */
INLINE bool ends_sums(const Product *p, const Block *block) {
    return !p->partial && block->k + block->depth == p->depth;
}

/* Return where the sums of a row begin that are not in `out`, and the `step` to the next row. */
static float *sums_of_row(const Product *p, const Block *block, Size row, float *in_scratch, Size *step) {
    *step = p->partial ? p->part_columns : p->sums_step;
    if (p->partial)
        return p->partial + ((block->stack * p->parts + block->part) * p->part_rows + row) * *step + block->column;
    return p->depth > p->block_depth ? in_scratch + (row - block->first_row) * *step : in_scratch;
}

/* Return where some rows of an a that is packed beforehand begin, in the block of the depth that begins at `k`. */
static PackedStep *packed_rows(const Product *p, Size stack, Size k, Size row) {
    Size block = stack * divide_up(p->depth, p->block_depth) + k / p->block_depth;
    return p->packed_a + block * packed_steps(p->rows, p->block_depth) +
           packed_steps(row, smaller(p->block_depth, p->depth - k));
}

/* List what a group of rows writes outside the cache: its results, or for tiles the next group's sums. */
static void look_at_results(const Product *p, const Block *block, Size row, Size rows, ProductScratch *scratch) {
    const Argument *out = &p->given->out, *slope = &p->given->slope;
    Ahead *ahead = &scratch->ahead;
    if (ends_sums(p, block)) {
        Size first = block->stack * out->strides[0] + block->column;
        Axes of_slope = {1, {p->rows}, {p->columns}, p->rows};
        look_at_runs(ahead, out, first, &p->out_rows, row, rows, block->columns);
        first = block->stack * p->rows * p->columns + block->column;
        if (slope->data) look_at_runs(ahead, slope, first, &of_slope, row, rows, block->columns);
    }
    if (p->tiles && p->sums_rows && row + rows < block->end_row) {
        Size step;
        Argument later = {.floats = sums_of_row(p, block, row + rows, scratch->sums, &step), .type = FLOAT32};
        look_at_rows(ahead, &later, 0, step, step, rows);
    }
}

/* List what the tiles of a group of rows prefetch: the next group of a, and in the last groups of a block, the next
   block of b. On the tiles of bfloat16 that block would only hold up their own loads. */
static void plan_ahead(const Product *p, const Block *block, const Block *next, Size row, ProductScratch *scratch) {
    const Argument *a = &p->given->a, *b = &p->given->b;
    Ahead *ahead = &scratch->ahead;
    clear_ahead(ahead, p->tiles);
    if (a->size + b->size <= SMALL_FACTORS) return;
    Size rows = smaller(p->group_rows, block->end_row - row), left = block->end_row - row;
    if (has_own_sums(p)) look_at_results(p, block, row, rows, scratch);
    const Block *of_a = rows < left ? block : next;
    Size first = rows < left ? row + rows : next->first_row, count = smaller(p->group_rows, of_a->end_row - first);
    if (p->packed_a) {
        Argument packed = {.data = packed_rows(p, of_a->stack, of_a->k, first), .type = BFLOAT16};
        look_at_rows(ahead, &packed, 0, packed_steps(count, p->block_depth) * sizeof(PackedStep) / 2, 0, 1);
    } else if (is_one_run(&p->a_depth)) {
        look_at_runs(ahead, a, of_a->a + of_a->k, &p->a_rows, first, count, of_a->depth);
    } else if (is_one_run(&p->a_rows)) {
        look_at_runs(ahead, a, of_a->a + first, &p->a_depth, of_a->k, of_a->depth, count);
    }
    Size last_rows = smaller(3 * GROUP_ROWS, block->end_row - block->first_row);
    if (left - rows < last_rows && !p->tiles) {
        Size runs = p->b_step == 1 ? next->depth : next->columns;
        Size from = runs - runs * smaller(left, last_rows) / last_rows, to = runs - runs * (left - rows) / last_rows;
        Axes columns = {1, {p->columns}, {p->b_step}, p->columns};
        if (p->b_step == 1) {
            look_at_runs(ahead, b, next->b, &p->b_depth, next->k + from, to - from, next->columns);
        } else if (is_one_run(&p->b_depth)) {
            look_at_runs(ahead, b, next->b + next->k, &columns, from, to - from, next->depth);
        }
    }
    Size tiles = divide_up(rows, TILE_ROWS) * divide_up(block->columns, TILE_COLUMNS);
    ahead->pairs =
        divide_up(ahead->count,
                  2 * (p->tiles ? packed_steps(block->columns, block->depth) * divide_up(rows, STEP_LINES) : tiles));
}

/* Return the size of equal blocks, a multiple of `unit`, for so many of them. */
static Size block_size(Size size, Size blocks, Size unit) { return round_up(divide_up(size, blocks), unit); }

/* Turn `count` complete sums into results, at an `offset` of out and a `place` of the slope. The sums are lost. */
static void finish_row(const Matmul *given, float *sums, const float *bias, Size count, Size offset, Size place) {
    enum { AT_ONCE = 256 };
    const Argument *out = &given->out;
    if (out->type == BFLOAT16 && given->activation.integer == IDENTITY && !given->add.integer) {
        narrow_to_bfloat16(sums, bias, count, out->halves + offset);
        return;
    }
    for (Size first = 0; first < count; first += AT_ONCE) {
        float buffer[AT_ONCE], *z = sums + first;
        Size some = smaller(AT_ONCE, count - first);
        if (given->add.integer) add_parts(widen(out, offset + first, some, buffer), 1, 0, some, z, true);
        if (bias || given->activation.integer != IDENTITY)
            activate(given->activation.integer, z, bias ? bias + first : NULL, z, given->slope.data ? buffer : NULL,
                     some);
        if (given->slope.data && has_slope(given->activation.integer))
            narrow(buffer, &given->slope, place + first, some);
        narrow(z, out, offset + first, some);
    }
}

/* Finish some `columns` of `count` rows of a block, whose sums are `step` apart. */
static void finish_rows(const Product *p, const Block *block, Size row, Size count, Size column, Size columns,
                        float *sums, Size step, const float *bias) {
    Size offsets[GROUP_ROWS], first = block->stack * p->given->out.strides[0] + block->column + column;
    Size place = (block->stack * p->rows + row) * p->columns + block->column + column;
    list_offsets(&p->out_rows, row, count, offsets);
    for (Size i = 0; i < count; i++)
        finish_row(p->given, sums + i * step, bias ? bias + column : NULL, columns, first + offsets[i],
                   place + i * p->columns);
}

/* Return the floats of `count` rows of a. Those of bfloat16 are widened first, and get other `rows` and `offsets`. */
static const float *floats_of_group(const Product *p, const Block *block, Size *rows, Size count, const Size **offsets,
                                    ProductScratch *scratch) {
    const Argument *a = &p->given->a;
    *offsets = scratch->a_offsets;
    if (a->type == FLOAT32) return a->floats + block->a;
    float *wide = scratch->sums + p->sums_rows * p->sums_step;
    bool transposed = is_transposed(p);
    if (transposed) widen_block(a->halves + block->a, *offsets, block->depth, rows, count, wide, GROUP_ROWS);
    if (!transposed) widen_block(a->halves + block->a, rows, count, *offsets, block->depth, wide, WIDE_STEP);
    for (Size i = 0; i < count; i++) rows[i] = transposed ? i : i * WIDE_STEP;
    *offsets = scratch->wide_offsets;
    return wide;
}

/* Run a group of rows along the packed block of b, on the tile of float32. */
static void multiply_group(const Product *p, const Block *block, Size row, ProductScratch *scratch) {
    const Matmul *given = p->given;
    Size count = smaller(GROUP_ROWS, block->end_row - row), a_rows[GROUP_ROWS], out_rows[GROUP_ROWS], step = 0;
    bool is_direct = !p->partial && !p->sums_step, is_last = ends_sums(p, block);
    Strip strip = {.depth = block->depth,
                   .packed = p->packs_a,
                   .panel_step = panel_size(block->depth),
                   .add = block->k > block->first_k || (given->add.integer && is_direct),
                   .unfused = given->unfused.integer,
                   .ahead = &scratch->ahead};
    list_offsets(&p->a_rows, row, count, a_rows);
    const float *a = floats_of_group(p, block, a_rows, count, &strip.offsets, scratch);
    if (p->packs_a) {
        pack_strips(a, a_rows, count, strip.offsets, block->depth, scratch->strips);
        strip.offsets = scratch->packed_offsets;
    }
    float *out;
    if (is_direct) {
        out = given->out.floats + block->stack * given->out.strides[0] + block->column;
        list_offsets(&p->out_rows, row, count, out_rows);
    } else {
        out = sums_of_row(p, block, row, scratch->sums, &step);
        for (Size i = 0; i < count; i++) out_rows[i] = (p->sums_rows == TILE_ROWS ? i % TILE_ROWS : i) * step;
    }
    bool activates = is_direct && is_last && given->activation.integer != IDENTITY;
    Size widest = block_size(block->columns, divide_up(block->columns * p->block_depth, CACHED_B), TILE_COLUMNS);
    for (Size column = 0; column < block->columns; column += widest) {
        strip.columns = smaller(widest, block->columns - column);
        strip.b = scratch->panels + column / TILE_COLUMNS * strip.panel_step;
        strip.bias = !has_own_sums(p) && scratch->bias && block->k == 0 ? scratch->bias + column : NULL;
        for (Size first = 0; first < count; first += TILE_ROWS) {
            strip.rows = smaller(TILE_ROWS, count - first);
            for (int i = 0; i < strip.rows; i++) {
                strip.a[i] = p->packs_a ? scratch->strips + first * block->depth + i : a + a_rows[first + i];
                strip.c[i] = out + out_rows[first + i] + column;
            }
            multiply_strip(&strip);
            if (is_last && !is_direct)
                finish_rows(p, block, row + first, strip.rows, column, strip.columns, strip.c[0], step, scratch->bias);
            for (int i = 0; activates && i < strip.rows; i++) {
                Size place = (block->stack * p->rows + row + first + i) * p->columns + block->column + column;
                float *slope = given->slope.floats ? given->slope.floats + place : NULL;
                activate(given->activation.integer, strip.c[i], NULL, strip.c[i], slope, strip.columns);
            }
        }
    }
}

/* Return `count` rows of a block of a as the tiles read them: where they are, if that is as fast, or else packed. */
static Packed left_factor(const Product *p, const Block *block, Size row, Size count, ProductScratch *scratch) {
    if (p->packed_a) return (Packed){packed_rows(p, block->stack, block->k, row), steps_in(block->depth)};
    uint16_t *a = p->given->a.halves + block->a;
    if (p->tiles->reads_rows && p->a_rows.count == 1 && is_one_run(&p->a_depth)) {
        uint16_t *first = a + row * p->a_rows.strides[0] + block->k;
        Size row_step = p->a_rows.strides[0] * sizeof *a;
        bool is_aligned = row_step && ((uintptr_t)first | row_step) % CACHE_LINE == 0;
        if (is_aligned && count % SQUARE == 0 && block->depth % STEP_DEPTH == 0)
            return (Packed){(PackedStep *)first, 0, row_step};
    }
    Size rows[TILES_ROWS];
    list_offsets(&p->a_rows, row, count, rows);
    return p->tiles->pack(&(Lines){a, BFLOAT16, count, block->depth, rows, scratch->a_offsets}, false, scratch->steps);
}

/* Run a group of rows along the packed block of b, on the tiles of bfloat16. */
static void multiply_group_on_tiles(const Product *p, const Block *block, Size row, ProductScratch *scratch) {
    const Matmul *given = p->given;
    Size offsets[TILES_ROWS], count = smaller(p->group_rows, block->end_row - row);
    Argument out = {.data = number_at(&given->out, block->stack * given->out.strides[0] + block->column),
                    .type = given->out.type};
    list_offsets(&p->out_rows, row, count, offsets);
    Results results = {.out = &out,
                       .slope = &given->slope,
                       .offsets = offsets,
                       .slope_start = (block->stack * p->rows + row) * p->columns + block->column,
                       .slope_step = p->columns,
                       .bias = scratch->bias,
                       .activation = given->activation.integer,
                       .add = given->add.integer};
    TileProduct product = {.left = left_factor(p, block, row, count, scratch),
                           .right = {(PackedStep *)scratch->panels, steps_in(block->depth)},
                           .rows = count,
                           .depth = block->depth,
                           .columns = block->columns,
                           .add = block->k > block->first_k,
                           .ahead = &scratch->ahead,
                           .results = ends_sums(p, block) ? &results : NULL};
    product.c = sums_of_row(p, block, row, scratch->sums, &product.c_step);
    p->tiles->multiply(&product);
}

/* A transposed a is dear to pack. If several blocks of columns need it, tasks of PACKED_ROWS rows do that once. */
enum { PACKED_ROWS = 8 * STEP_LINES };

static void pack_a_work(const void *job, Size task, Size stop, void *scratch) {
    const Product *p = job;
    Size down = divide_up(p->rows, PACKED_ROWS), blocks = divide_up(p->depth, p->block_depth);
    Size row = task % down * PACKED_ROWS, k = task / down % blocks * p->block_depth, stack = task / down / blocks;
    Size rows[PACKED_ROWS], offsets[TILES_DEPTH];
    Lines lines = {p->given->a.halves + stack * p->given->a.strides[0],
                   BFLOAT16,
                   smaller(PACKED_ROWS, p->rows - row),
                   smaller(p->block_depth, p->depth - k),
                   rows,
                   offsets};
    list_offsets(&p->a_rows, row, lines.lines, rows);
    list_offsets(&p->a_depth, k, lines.depth, offsets);
    p->tiles->pack(&lines, false, packed_rows(p, stack, k, row));
}

static void pack_block_of_b(const Product *p, const Block *block, ProductScratch *scratch) {
    const Argument *b = &p->given->b;
    list_offsets(&p->b_depth, block->k, block->depth, scratch->b_offsets);
    if (p->tiles) {
        Lines columns = {b->halves + block->b, BFLOAT16,         block->columns,
                         block->depth,         scratch->columns, scratch->b_offsets};
        p->tiles->pack(&columns, true, (PackedStep *)scratch->panels);
    } else {
        pack_panels_of(b, block->b, scratch->b_offsets, block->depth, p->b_step, block->columns, scratch->panels);
    }
}

INLINE Size floats_of_panels(const Product *p) { return p->block_depth * p->block_columns / (p->tiles ? 2 : 1); }

static size_t product_scratch_bytes(const Product *p) {
    Size floats = floats_of_panels(p) + p->block_columns + p->sums_rows * p->sums_step;
    if (p->tiles) return sizeof(ProductScratch) + floats * sizeof(float) + p->block_columns * sizeof(Size);
    return sizeof(ProductScratch) + (floats + (p->given->a.type == BFLOAT16) * GROUP_ROWS * WIDE_STEP) * sizeof(float);
}

/* Fill in what all blocks of a task share. */
static void prepare_scratch(const Product *p, const Block *block, ProductScratch *scratch) {
    const Argument *bias = &p->given->bias;
    scratch->bias = bias->data ? scratch->panels + floats_of_panels(p) : NULL;
    scratch->sums = scratch->panels + floats_of_panels(p) + p->block_columns;
    scratch->columns = (Size *)(scratch->sums + p->sums_rows * p->sums_step);
    if (bias->data) memset(scratch->bias, 0, p->block_columns * sizeof(float));
    FOR_VECTORS(j, n, bias->data ? block->columns : 0, {
        Size at = block->stack * p->columns + block->column + j;
        store(scratch->bias + j, load_as(bias->type == BFLOAT16, bias->data, at, n), LANES);
    });
    if (p->tiles) {
        for (Size j = 0; j < block->columns; j++) scratch->columns[j] = j * p->b_step;
        return;
    }
    for (Size k = 0; p->packs_a && k < p->block_depth; k++) scratch->packed_offsets[k] = k * TILE_ROWS;
    Size step = is_transposed(p) ? GROUP_ROWS : 1;
    for (Size k = 0; p->given->a.type == BFLOAT16 && k < p->block_depth; k++) scratch->wide_offsets[k] = k * step;
}

static void product_work(const void *job, Size task, Size stop, void *memory) {
    const Product *p = job;
    ProductScratch *scratch = memory;
    Block block = first_block(p, task);
    prepare_scratch(p, &block, scratch);
    if (p->tiles) p->tiles->begin();
    for (bool last = false; !last;) {
        Block next = next_block(p, block);
        list_offsets(&p->a_depth, block.k, block.depth, scratch->a_offsets);
        pack_block_of_b(p, &block, scratch);
        for (Size row = block.first_row; row < block.end_row; row += p->group_rows) {
            plan_ahead(p, &block, &next, row, scratch);
            p->tiles ? multiply_group_on_tiles(p, &block, row, scratch) : multiply_group(p, &block, row, scratch);
        }
        last = block.k + block.depth == block.end_k;
        block = next;
    }
    if (p->tiles) p->tiles->end();
}

/* Add the parts of the depth, in their order. */
static void add_parts_work(const void *job, Size start, Size stop, void *scratch) {
    const Product *p = job;
    const Matmul *given = p->given;
    Size part = p->part_rows * p->part_columns;
    for (Size number = start; number < stop; number++) {
        Size stack = number / p->rows, row = number % p->rows;
        float *sums = p->partial + stack * p->parts * part + row * p->part_columns;
        Size offset = stack * given->out.strides[0] + offset_of(&p->out_rows, row);
        if (!has_own_sums(p)) {
            add_parts(sums, p->parts, part, p->columns, given->out.floats + offset, given->add.integer);
            continue;
        }
        const float *bias = given->bias.data ? widen(&given->bias, stack * p->columns, p->columns, scratch) : NULL;
        add_parts(sums + part, p->parts - 1, part, p->columns, sums, true);
        finish_row(given, sums, bias, p->columns, offset, 0);
    }
}

/* Cut the depth into blocks, and into parts that threads share. */
static void cut_depth(Product *p, Size stacks) {
    Size deepest = p->tiles ? p->tiles->deepest : p->rows < FEW_ROWS ? 160 : is_transposed(p) ? 256 : MOST_DEPTH;
    p->block_depth = block_size(p->depth, divide_up(p->depth, deepest), p->tiles ? STEP_DEPTH : 4);
    Size depth_blocks = divide_up(p->depth, p->block_depth), result = stacks * p->rows * p->columns;
    bool shares_depth = result <= SMALL_RESULT && p->given->activation.integer == IDENTITY && depth_blocks >= 4;
    Size parts = shares_depth ? smaller(depth_blocks / 2, smaller(MOST_PARTS, 4 * SMALL_RESULT / result)) : 1;
    p->part_depth = divide_up(depth_blocks, parts) * p->block_depth;
    p->parts = divide_up(p->depth, p->part_depth);
    p->part_rows = p->tiles ? round_up(p->rows, SQUARE) : p->rows;
    p->part_columns = p->tiles ? round_up(p->columns, SQUARE) : p->columns;
}

/* Cut the result into blocks. */
static void cut_result(Product *p, Size stacks) {
    Size row_unit = p->tiles ? STEP_LINES : TILE_ROWS, column_unit = p->tiles ? STEP_LINES : TILE_COLUMNS;
    Size packed = p->rows < FEW_ROWS ? (Size)SMALL_B : p->rows < 2 * FEW_ROWS ? BRIEF_B : PACKED_B;
    if (p->tiles) packed = p->tiles->cached;
    bool in_scratch = p->parts == 1 && has_own_sums(p), keeps_sums = in_scratch && p->depth > p->block_depth;
    Size widest = larger(packed / p->block_depth / column_unit, 1) * column_unit;
    Size across = divide_up(p->columns, widest), down = divide_up(p->rows, keeps_sums ? SUMMED_ROWS : MOST_ROWS);
    Size threads = thread_count(), most_tasks = (double)stacks * p->rows * p->columns * p->depth / LEAST_TASK;
    Size wanted = threads == 1 ? 1 : p->tiles ? smaller(2 * threads, most_tasks / 4) : smaller(4 * threads, most_tasks);
    while (stacks * p->parts * across * down < wanted) {
        if (p->columns / across > larger(p->rows / down, 2 * column_unit)) {
            across *= 2;
        } else {
            down *= 2;
        }
    }
    p->block_columns = block_size(p->columns, across, column_unit);
    p->block_rows = block_size(p->rows, down, row_unit);
    p->column_blocks = divide_up(p->columns, p->block_columns);
    p->row_blocks = divide_up(p->rows, p->block_rows);
    p->tasks = stacks * p->parts * p->row_blocks * p->column_blocks;
    Size narrow_groups = smaller(TILES_ROWS / STEP_LINES, 16 / packed_steps(p->block_columns, p->block_depth));
    p->group_rows = p->tiles ? larger(narrow_groups, 1) * STEP_LINES : GROUP_ROWS;
    if (p->tiles ? keeps_sums : in_scratch) {
        p->sums_rows = keeps_sums ? p->block_rows : row_unit;
        p->sums_step = p->block_columns + CACHE_LINE / sizeof(float);
    }
    bool in_fours = p->a_depth.count == 1 || p->a_depth.shape[p->a_depth.count - 1] % 4 == 0;
    /* Else packing costs more than it saves. */
    p->packs_a = p->block_columns >= 4 * TILE_COLUMNS && (is_transposed(p) || (PACKS_ROWS && in_fours));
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
    if (p.given->slope.data && p.given->slope.type != out->type) return "expected a slope of the type of out";
    if (p.given->a.type == BFLOAT16 && p.given->b.type == BFLOAT16) p.tiles = (const Tiles *)p.given->tiles.integer;
    cut_depth(&p, stacks);
    cut_result(&p, stacks);
    Size blocks_of_a =
        p.tiles && is_transposed(&p) && p.column_blocks > 1 ? stacks * divide_up(p.depth, p.block_depth) : 0;
    Size steps = blocks_of_a * packed_steps(p.rows, p.block_depth);
    Size floats = p.parts > 1 ? stacks * p.parts * p.part_rows * p.part_columns : 0;
    char *memory = NULL;
    if (steps + floats && !(memory = malloc(steps * sizeof(PackedStep) + floats * sizeof(float) + CACHE_LINE)))
        return OUT_OF_MEMORY;
    if (steps) p.packed_a = aligned(memory);
    if (floats) p.partial = (float *)((PackedStep *)aligned(memory) + steps);
    run_tasks(pack_a_work, &p, blocks_of_a * divide_up(p.rows, PACKED_ROWS), 1, 0);
    fault = run_tasks(product_work, &p, p.tasks, 1, product_scratch_bytes(&p));
    Size grain = grain_of(p.parts * p.columns);
    if (floats && !fault) fault = run_tasks(add_parts_work, &p, stacks * p.rows, grain, p.columns * sizeof(float));
    free(memory);
    return fault;
}

#define PRODUCT_PARAMETERS(types)                                                                                      \
    {"a", types | STRIDED}, {"b", FACTORS | STRIDED}, {"out", types | STRIDED | WRITTEN}, {"bias", types | OPTIONAL},  \
        {"slope", types | WRITTEN | OPTIONAL}, {"activation", INTEGER}, {                                              \
        "add", INTEGER                                                                                                 \
    }

/* `tiles` is the address of some Tiles, or 0. */
static const Kernel MATMUL = {
    "matmul", matmul, {PRODUCT_PARAMETERS(FACTORS), {"unfused", INTEGER}, {"tiles", INTEGER}}};
