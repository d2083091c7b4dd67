/* The product of matmul.c, computed on 16-bit integers. Defined in mpitrain/ops/integer_matmul.py.

   The blocks of a product follow from its shape. For each, all threads together scan both factors, pack them
   (quantise.c), and multiply them. Sums of integers are exact, so the bits depend on neither threads nor path. */

enum {
    TASK_ROWS = 192,    /* of a: packed, they stay in the second-level cache */
    TASK_COLUMNS = 256, /* so does their result, until it is activated */
    INTEGER_ROWS = LANES / 2,
    INTEGER_COLUMNS = 2 * LANES,
};

typedef Words Sums[INTEGER_ROWS][2]; /* unsigned, since parts of Winograd's sums wrap around; whole sums do not */

#if LANES == 8

/* Add the products of 4 numbers of each line, by Winograd's inner product (1968):

       a0 b0 + a1 b1 = (a0 + b1) (a1 + b0) - a0 a1 - b0 b1

   It has as many instructions as the plain sum, but half of the multiplications become additions, which more of the
   processor's pipes take. The last two terms are the lines' `starts`. The tile needs all 16 registers, and compilers
   would spill some. */
INLINE void integer_step(Sums sums, const int32_t *a, const Words *left, const Words *right) {
    Words left0 = left[0], left1 = left[1], right0 = right[0], right1 = right[1], a0, a1, one, other;
#pragma GCC unroll 4
    for (int i = 0; i < INTEGER_ROWS; i++)
        __asm__ volatile("vpbroadcastd %[word0], %[a0]\n"
                         "vpbroadcastd %[word1], %[a1]\n"
                         "vpaddw %[a0], %[left1], %[one]\n"
                         "vpaddw %[a1], %[left0], %[other]\n"
                         "vpmaddwd %[one], %[other], %[one]\n"
                         "vpaddw %[a0], %[right1], %[a0]\n"
                         "vpaddw %[a1], %[right0], %[a1]\n"
                         "vpaddd %[one], %[left], %[left]\n"
                         "vpmaddwd %[a0], %[a1], %[a0]\n"
                         "vpaddd %[a0], %[right], %[right]"
                         : [left] "+x"(sums[i][0]), [right] "+x"(sums[i][1]), [a0] "=&x"(a0), [a1] "=&x"(a1),
                           [one] "=&x"(one), [other] "=&x"(other)
                         : [word0] "m"(a[i]), [word1] "m"(a[LANES + i]), [left0] "x"(left0), [left1] "x"(left1),
                           [right0] "x"(right0), [right1] "x"(right1));
}

#else

/* Return the sum plus the products of the halves of a and b: one instruction of VNNI. */
INLINE Words add_pairs(Words sum, Words a, Words b) {
#ifdef AVX512_AS_AVX2
    Integers low = ((Integers)(a << 16) >> 16) * ((Integers)(b << 16) >> 16);
    return sum + (Words)low + (Words)(((Integers)a >> 16) * ((Integers)b >> 16));
#else
    __asm__("vpdpwssd %2, %1, %0" : "+v"(sum) : "v"(a), "v"(b));
    return sum;
#endif
}

/* Add the products of 4 numbers of each line. */
INLINE void integer_step(Sums sums, const int32_t *a, const Words *left, const Words *right) {
#pragma GCC unroll 2
    for (int word = 0; word < 2; word++) {
#pragma GCC unroll 8
        for (int i = 0; i < INTEGER_ROWS; i++) {
            Words pair = (uint32_t)a[word * LANES + i] + (Words){0};
            sums[i][0] = add_pairs(sums[i][0], pair, left[word]);
            sums[i][1] = add_pairs(sums[i][1], pair, right[word]);
        }
    }
}

#endif

typedef struct {
    const Matmul *given;
    Factor a, b;
    Size scans, column_tasks;
    Size stack, row, column; /* where the block begins in the result */
    bool adds, is_last;      /* of the blocks of the depth */
    float *out_rows[BLOCK_LINES];
} IntegerProduct;

/* Compute the tile that begins at this row and column of the block. Prefetch some cache lines from `ahead`. */
INLINE void integer_tile(const IntegerProduct *p, Size row, Size column, const char *ahead) {
    Size rows = p->a.lines - row, columns = p->b.lines - column, words = words_of_line(p->a.depth);
    Words starts[2];
    memcpy(starts, p->b.starts + column, sizeof starts);
    Sums sums;
#pragma GCC unroll 8
    for (int i = 0; i < INTEGER_ROWS; i++) {
        const float *out = p->out_rows[row + i] + column;
        __builtin_prefetch(out, 1);
        __builtin_prefetch(out + smaller(columns, INTEGER_COLUMNS) - 1, 1);
        __builtin_prefetch(ahead + i * CACHE_LINE, 0, 2);
        sums[i][0] = starts[0] + (uint32_t)p->a.starts[row + i];
        sums[i][1] = starts[1] + (uint32_t)p->a.starts[row + i];
    }
    const int32_t *a = packed_line(&p->a, row);
    const Words *left = (const Words *)packed_line(&p->b, column), *right = left + words, *end = right;
#pragma GCC unroll 1
    do {
        integer_step(sums, a, left, right);
        integer_step(sums, a + 2 * LANES, left + 2, right + 2);
#pragma GCC unroll 4
        for (int line = 0; line < LANES / 4; line++) prefetch_beyond((const float *)a, 16 * (LANES + line));
        a += 4 * LANES, left += 4, right += 4;
    } while (left < end);

    Vector results[INTEGER_ROWS][2];
#pragma GCC unroll 16
    for (int n = 0; n < 2 * INTEGER_ROWS; n++) {
        Vector sum = CONVERTED((Integers)sums[n / 2][n % 2], Vector) * 0x1p-30f;
        results[n / 2][n % 2] = sum * p->a.scales[row + n / 2] * load(p->b.scales + column + n % 2 * LANES, LANES);
    }
    if (rows >= INTEGER_ROWS && columns >= INTEGER_COLUMNS) {
#pragma GCC unroll 16
        for (int n = 0; n < 2 * INTEGER_ROWS; n++) {
            float *to = p->out_rows[row + n / 2] + column + n % 2 * LANES;
            store(to, p->adds ? load(to, LANES) + results[n / 2][n % 2] : results[n / 2][n % 2], LANES);
        }
        return;
    }
    float numbers[INTEGER_ROWS][INTEGER_COLUMNS];
    memcpy(numbers, results, sizeof numbers);
    for (Size i = 0; i < smaller(rows, INTEGER_ROWS); i++) {
        float *to = p->out_rows[row + i] + column;
        for (Size j = 0; j < smaller(columns, INTEGER_COLUMNS); j++)
            to[j] = p->adds ? to[j] + numbers[i][j] : numbers[i][j];
    }
}

static void scan_work(const void *job, Size task, Size stop, void *scratch) {
    IntegerProduct *p = (IntegerProduct *)job;
    Factor *factor = task < p->scans ? &p->b : &p->a;
    if (factor->array->type == BFLOAT16) {
        scan_tops(factor, true, task % p->scans, p->scans);
    } else {
        scan_tops(factor, false, task % p->scans, p->scans);
    }
}

static void pack_work(const void *job, Size task, Size stop, void *stages) {
    IntegerProduct *p = (IntegerProduct *)job;
    Size of_a = divide_up(p->a.lines, STAGED_LINES);
    Factor *factor = task < of_a ? &p->a : &p->b;
    Size first = (task < of_a ? task : task - of_a) * STAGED_LINES;
    if (factor->array->type == BFLOAT16) {
        pack_lines(factor, true, first, stages);
    } else {
        pack_lines(factor, false, first, stages);
    }
}

/* Run some rows of a along some panels of b. A panel stays in the first-level cache. */
static void integer_tiles_work(const void *job, Size task, Size stop, void *scratch) {
    const IntegerProduct *p = job;
    const Matmul *given = p->given;
    Size height = block_size(p->a.lines, divide_up(p->a.lines, TASK_ROWS), LANES);
    Size first_row = task / p->column_tasks * height, end_row = smaller(first_row + height, p->a.lines);
    Size first = task % p->column_tasks * TASK_COLUMNS, end = smaller(first + TASK_COLUMNS, p->b.lines);
    for (Size column = first; column < end; column += INTEGER_COLUMNS) {
        uintptr_t next_panel = (uintptr_t)packed_line(&p->b, column + INTEGER_COLUMNS);
        for (Size row = first_row; row < end_row; row += INTEGER_ROWS)
            integer_tile(p, row, column, (const char *)(next_panel + (row - first_row) * CACHE_LINE));
    }
    if (!p->is_last || (!given->bias.floats && given->activation.integer == IDENTITY)) return;
    Size width = given->out.shape[given->out.axes - 1], column = p->column + first;
    const float *bias = given->bias.floats ? given->bias.floats + p->stack * width + column : NULL;
    for (Size row = first_row; row < end_row; row++) {
        Size place = (p->stack * p->a.line_axes.size + p->row + row) * width + column;
        float *out = p->out_rows[row] + first, *slope = given->slope.floats ? given->slope.floats + place : NULL;
        activate(given->activation.integer, out, bias, out, slope, end - first);
    }
}

/* Let the factor be the block from this line and this k on. It is smaller than asked for at the matrix's end. */
static void select_block(Factor *factor, Size stack, Size line, Size lines, Size k, Size depth) {
    factor->lines = smaller(lines, factor->line_axes.size - line);
    factor->depth = smaller(depth, factor->depth_axes.size - k);
    list_offsets(&factor->line_axes, line, factor->lines, factor->line_offsets);
    list_offsets(&factor->depth_axes, k, factor->depth, factor->depth_offsets);
    for (Size i = 0; i < factor->depth; i++) factor->depth_offsets[i] += stack * factor->array->strides[0];
}

/* Add one block of the depth to one block of the result. */
static const char *multiply_block(IntegerProduct *p, const Axes *out_rows) {
    const Argument *out = &p->given->out;
    Size offsets[BLOCK_LINES], rows = p->a.lines;
    list_offsets(out_rows, p->row, rows, offsets);
    for (Size i = 0; i < round_up(rows, INTEGER_ROWS); i++)
        p->out_rows[i] = out->floats + p->stack * out->strides[0] + offsets[smaller(i, rows - 1)] + p->column;
    run_tasks(scan_work, p, 2 * p->scans, 1, 0);
    balance_factors(&p->a, &p->b, p->scans);
    Size packs = divide_up(rows, STAGED_LINES) + divide_up(p->b.lines, STAGED_LINES);
    const char *fault = run_tasks(pack_work, p, packs, 1, STAGED_LINES / 8 * sizeof(Stage));
    p->column_tasks = divide_up(p->b.lines, TASK_COLUMNS);
    return fault ? fault : run_tasks(integer_tiles_work, p, divide_up(rows, TASK_ROWS) * p->column_tasks, 1, 0);
}

static void describe_factor(Factor *factor, const Argument *array, Axes lines, Axes depth) {
    factor->array = array;
    factor->line_axes = lines;
    factor->depth_axes = depth;
    factor->along_depth = has_runs(&depth);
}

static const char *integer_matmul(const void *arguments) {
    Product whole;
    const char *fault = describe_product(arguments, &whole);
    if (fault || whole.given->out.size == 0) return fault;
    Axes columns = axes_of(&whole.given->b, whole.given->b.axes - 1, 1);
    if (!(has_runs(&whole.a_rows) || has_runs(&whole.a_depth)) || !(has_runs(&columns) || has_runs(&whole.b_depth)))
        return "a factor has gaps, expected runs of 8 adjacent numbers";
    Size height = block_size(whole.rows, divide_up(whole.rows, BLOCK_LINES), STAGED_LINES);
    Size width = block_size(whole.columns, divide_up(whole.columns, BLOCK_LINES), STAGED_LINES);
    Size depth = block_size(whole.depth, divide_up(whole.depth, whole.depth > DEEP ? BLOCK_OF_DEEP : BLOCK_DEPTH), 8);
    IntegerProduct *p = malloc(sizeof *p + CACHE_LINE + (height + width) * words_of_line(depth) * sizeof(int32_t));
    if (!p) return OUT_OF_MEMORY;
    p->given = arguments;
    p->scans = smaller(thread_count(), MOST_SCANS);
    describe_factor(&p->a, &p->given->a, whole.a_rows, whole.a_depth);
    describe_factor(&p->b, &p->given->b, columns, whole.b_depth);
    p->a.words = aligned((char *)(p + 1));
    p->b.words = p->a.words + height * words_of_line(depth);
    for (p->stack = 0; p->stack < p->given->out.shape[0]; p->stack++)
        for (p->row = 0; p->row < whole.rows; p->row += height)
            for (p->column = 0; p->column < whole.columns; p->column += width)
                for (Size k = 0; k < whole.depth && !fault; k += depth) {
                    select_block(&p->a, p->stack, p->row, height, k, depth);
                    select_block(&p->b, p->stack, p->column, width, k, depth);
                    p->adds = k > 0 || p->given->add.integer;
                    p->is_last = k + depth >= whole.depth;
                    fault = multiply_block(p, &whole.out_rows);
                }
    free(p);
    return fault;
}

static const Kernel INTEGER_MATMUL = {"integer_matmul", integer_matmul, {PRODUCT_PARAMETERS(FLOAT32)}};
