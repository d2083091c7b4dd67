/* Convolutions of volumes with n x 3 x 3 and no stride: Winograd's F(4 x 4, 3 x 3) in each slice, and the plain sum
   down the depth. Defined in mpitrain/ops/volumes.py; winograd.c has the formulas.

   A patch of 4 x 4 results needs 6 x 6 pixels, and takes 36 products instead of 144. The points of the transforms are
   0, +-5/8, +-3/2 and infinity, which round less than the usual 1 and 2.

   A task works brick by brick: the same few patches of some slices in a row. Each patch is transformed once, and serves
   all places of the kernel's depth. Every matrix lies in blocks of 16 columns, so a tile reads it in one stream. */

enum {
    BLOCK = 16,
    BLOCK_VECTORS = BLOCK / LANES,
    BLOCK_TILE = 4 * TILE_VECTORS / BLOCK_VECTORS, /* rows of the register tile */
    POINTS = 36,
    BRICK_SLICES = 16,
    BRICK_PATCHES = 64,
};

static const float NEAR = 0.625f, FAR = 1.5f;

/* a * b + c */
INLINE Vector scaled_sum(float a, Vector b, Vector c) { return multiply_add(splat(a), b, c); }

/* Replace the six numbers x[0], x[step], ... by B^T x. */
INLINE void pixels_to_points(Vector *x, int step) {
    const float near = NEAR * NEAR, far = FAR * FAR;
    Vector x1 = x[step], x2 = x[2 * step], x3 = x[3 * step], x4 = x[4 * step];
    Vector near_even = scaled_sum(-far, x2, x4), near_odd = scaled_sum(-far, x1, x3);
    Vector far_even = scaled_sum(-near, x2, x4), far_odd = scaled_sum(-near, x1, x3);
    x[0] = scaled_sum(near * far, x[0], scaled_sum(-near - far, x2, x4));
    x[step] = scaled_sum(NEAR, near_odd, near_even);
    x[2 * step] = scaled_sum(-NEAR, near_odd, near_even);
    x[3 * step] = scaled_sum(FAR, far_odd, far_even);
    x[4 * step] = scaled_sum(-FAR, far_odd, far_even);
    x[5 * step] = scaled_sum(near * far, x1, scaled_sum(-near - far, x3, x[5 * step]));
}

/* Replace `count` numbers, 3 or 4, by their polynomial's values at the six points: G w without its factors, or A dy. */
INLINE void evaluate_at_points(Vector *x, int step, int count) {
    Vector x1 = x[step], x2 = x[2 * step], last = x[(count - 1) * step];
    for (int i = 0; i < 2; i++) {
        float point = i ? FAR : NEAR;
        Vector even = scaled_sum(point * point, x2, x[0]), odd = count == 4 ? scaled_sum(point * point, last, x1) : x1;
        x[(2 * i + 1) * step] = scaled_sum(point, odd, even);
        x[(2 * i + 2) * step] = scaled_sum(-point, odd, even);
    }
    x[5 * step] = last;
}

/* Replace six numbers by `count`, with the transpose of evaluate_at_points: G^T u without its factors, or A^T m. */
INLINE void sum_over_points(Vector *x, int step, int count) {
    Vector near_sum = x[step] + x[2 * step], near_difference = (x[step] - x[2 * step]) * NEAR;
    Vector far_sum = x[3 * step] + x[4 * step], far_difference = (x[3 * step] - x[4 * step]) * FAR;
    Vector last = x[5 * step];
    x[0] += near_sum + far_sum;
    x[step] = near_difference + far_difference;
    x[2 * step] =
        scaled_sum(NEAR * NEAR, near_sum, count == 3 ? scaled_sum(FAR * FAR, far_sum, last) : FAR * FAR * far_sum);
    if (count == 4) x[3 * step] = scaled_sum(NEAR * NEAR, near_difference, scaled_sum(FAR * FAR, far_difference, last));
}

/* Multiply the numbers of all 36 points by the factors that G has for them. */
INLINE void scale_points(Vector *w) {
    const double near = NEAR * NEAR, far = FAR * FAR, of_near = 2 * near * (near - far),
                 of_far = 2 * far * (far - near);
    const double divisors[] = {near * far, of_near, of_near, of_far, of_far, 1};
#pragma GCC unroll 36
    for (int point = 0; point < POINTS; point++) w[point] *= (float)(1 / (divisors[point / 6] * divisors[point % 6]));
}

/* A matrix for each point, as [point][block][row][BLOCK]. */
typedef struct {
    float *numbers;
    Size block_step, point_step;
} Stack;

/* The cache line between two points keeps them out of one cache set. */
INLINE Stack stack_at(float *numbers, Size rows, Size columns) {
    return (Stack){numbers, rows * BLOCK, rows * round_up(columns, BLOCK) + CACHE_LINE / sizeof(float)};
}

INLINE float *entry_of(Stack stack, int point, Size row, Size column) {
    return stack.numbers + point * stack.point_step + column / BLOCK * stack.block_step + row * BLOCK + column % BLOCK;
}

typedef Vector BlockSums[BLOCK_TILE][BLOCK_VECTORS];

/* sums[i] += a[i * row_step + k * depth_step] * b[k], for `depth` rows of a block b. The steps are constants. */
INLINE void add_products(BlockSums sums, const float *a, int row_step, int depth_step, const float *b, Size depth) {
#pragma GCC unroll 1
    for (Size k = 0; k < depth; k++, a += depth_step, b += BLOCK) {
#pragma GCC unroll 16
        for (int i = 0; i < BLOCK_TILE; i++)
#pragma GCC unroll 4
            for (int j = 0; j < BLOCK_VECTORS; j++)
                sums[i][j] = multiply_add(splat(a[i * row_step]), load(b + j * LANES, LANES), sums[i][j]);
    }
}

INLINE void store_sums(float *to, BlockSums sums, bool add) {
#pragma GCC unroll 16
    for (int i = 0; i < BLOCK_TILE; i++)
#pragma GCC unroll 4
        for (int j = 0; j < BLOCK_VECTORS; j++, to += LANES)
            store(to, add ? load(to, LANES) + sums[i][j] : sums[i][j], LANES);
}

/* Where voxel (0, 0, 0) of the volumes lies in their padded form, and what the padding holds. */
typedef struct {
    Argument front, mode_deep;
    Border plane;
} VolumeBorder;

#define VOLUME_BORDER_PARAMETERS {"front", INTEGER}, {"mode_deep", INTEGER}, BORDER_PARAMETERS

/* How a result is cut into bricks. */
typedef struct {
    Size depth, across, all; /* its slices; the patches in a row of a slice, and in the whole slice */
    Size slices, patches;    /* of a brick, at most */
    Size deep, wide, count;  /* bricks down the depth, over a slice, and in the batch */
} Bricks;

/* The rows of a brick's matrices are its patches, slice after slice. */
typedef struct {
    Size sample, slice, slices, patch, patches, across;
} Brick;

static Bricks bricks_of(const Argument *y) {
    Bricks cut = {.depth = y->shape[1], .across = divide_up(y->shape[3], 4)};
    cut.all = divide_up(y->shape[2], 4) * cut.across;
    cut.deep = divide_up(cut.depth, BRICK_SLICES);
    cut.slices = divide_up(cut.depth, cut.deep);
    cut.patches = smaller(cut.all, BRICK_PATCHES / cut.slices);
    cut.wide = divide_up(cut.all, cut.patches);
    cut.count = y->shape[0] * cut.deep * cut.wide;
    return cut;
}

static Brick brick_at(const Bricks *cut, Size number) {
    Size slice = number / cut->wide % cut->deep * cut->slices, patch = number % cut->wide * cut->patches;
    Size slices = smaller(cut->slices, cut->depth - slice), patches = smaller(cut->patches, cut->all - patch);
    return (Brick){number / cut->wide / cut->deep, slice, slices, patch, patches, cut->across};
}

/* Return the rows of the transformed input of a brick, for a kernel of so many places down the depth. */
INLINE Size input_rows(const Bricks *cut, Size places) { return BRICK_PATCHES + (places - 1) * cut->patches; }

/* List where `side` x `side` pixels of a patch begin in a slice; a negative number for a zero. */
INLINE void find_patch(const Argument *volumes, const Border *border, Brick brick, Size patch, int side, Size *pixels) {
    Size width = volumes->shape[3], channels = volumes->shape[4], rows[6], columns[6];
    Size top = (brick.patch + patch) / brick.across * 4, left = (brick.patch + patch) % brick.across * 4;
    for (int i = 0; i < side; i++) {
        rows[i] = source_of(top + i - border->top.integer, volumes->shape[2], border->mode_down.integer);
        columns[i] = source_of(left + i - border->left.integer, width, border->mode_across.integer);
    }
    for (int i = 0; i < side; i++)
        for (int j = 0; j < side; j++)
            *pixels++ = (rows[i] | columns[j]) < 0 ? -1 : (rows[i] * width + columns[j]) * channels;
}

INLINE Size slice_size(const Argument *volumes) { return volumes->shape[2] * volumes->shape[3] * volumes->shape[4]; }

INLINE float *slice_at(const Argument *volumes, Size sample, Size slice) {
    return volumes->floats + (sample * volumes->shape[1] + slice) * slice_size(volumes);
}

/* Return `n` channels of a pixel that find_patch has listed, and prefetch those that lie `ahead` of them. */
INLINE Vector load_pixel(const float *slice, Size pixel, Size n, Size ahead) {
    if (pixel < 0) return splat(0);
    prefetch_beyond(slice + pixel, ahead);
    return load(slice + pixel, n);
}

static const VolumeBorder NO_BORDER = {0};

/* Transform `count` channels of a brick, from `channel` on: B^T x B if `side` is 6, and A dy A^T if it is 4. */
INLINE void transform_brick(const Argument *volumes, const VolumeBorder *border, Brick brick, int side, Size channel,
                            Size count, Stack to) {
    Size ahead = 2 * slice_size(volumes), pixels[POINTS];
    for (Size patch = 0; patch < brick.patches; patch++) {
        find_patch(volumes, &border->plane, brick, patch, side, pixels);
        for (Size slice = 0; slice < brick.slices; slice++) {
            Size source = brick.slice + slice - border->front.integer, row = slice * brick.patches + patch;
            source = source_of(source, volumes->shape[1], border->mode_deep.integer);
            for (Size c = source < 0 ? 0 : round_up(count, LANES); c < round_up(count, BLOCK); c += LANES)
                for (int point = 0; point < POINTS; point++) store(entry_of(to, point, row, c), splat(0), LANES);
            if (source < 0) continue;
            const float *from = slice_at(volumes, brick.sample, source) + channel;
            FOR_VECTORS(c, n, count, {
                Vector x[POINTS];
                float *entry = entry_of(to, 0, row, c);
                for (int j = 0; j < side; j++) {
                    for (int i = 0; i < side; i++) x[6 * i + j] = load_pixel(from + c, pixels[side * i + j], n, ahead);
                    side == 6 ? pixels_to_points(x + j, 6) : evaluate_at_points(x + j, 6, 4);
                }
                for (int i = 0; i < 6; i++) {
                    side == 6 ? pixels_to_points(x + 6 * i, 1) : evaluate_at_points(x + 6 * i, 1, 4);
                    for (int j = 0; j < 6; j++, entry += to.point_step) store(entry, x[6 * i + j], LANES);
                }
            });
        }
    }
}

static void transform_inputs(const Argument *x, const VolumeBorder *border, Brick brick, Size places, Size channel,
                             Size count, Stack v) {
    brick.slices += places - 1;
    transform_brick(x, border, brick, 6, channel, count, v);
}

/* Write A^T m A + bias into a brick of the result. */
static void write_brick(Stack m, const float *bias, Brick brick, const Argument *y) {
    Size ahead = 2 * slice_size(y), pixels[16];
    for (Size patch = 0; patch < brick.patches; patch++) {
        find_patch(y, &NO_BORDER.plane, brick, patch, 4, pixels);
        for (Size slice = 0; slice < brick.slices; slice++) {
            float *to = slice_at(y, brick.sample, brick.slice + slice);
            FOR_VECTORS(c, n, y->shape[4], {
                Vector x[POINTS], offset = bias ? load(bias + c, n) : splat(0);
                const float *entry = entry_of(m, 0, slice * brick.patches + patch, c);
                for (int i = 0; i < 6; i++) {
                    for (int j = 0; j < 6; j++, entry += m.point_step) x[6 * i + j] = load(entry, LANES);
                    sum_over_points(x + 6 * i, 1, 4);
                }
                for (int j = 0; j < 4; j++) {
                    sum_over_points(x + j, 6, 4);
                    for (int i = 0; i < 4; i++) {
                        if (pixels[4 * i + j] < 0) continue;
                        prefetch_beyond(to + pixels[4 * i + j] + c, ahead);
                        store(to + pixels[4 * i + j] + c, x[6 * i + j] + offset, n);
                    }
                }
            });
        }
    }
}

typedef struct {
    Argument x, weight, bias, y;
    VolumeBorder border;
} VolumeWinograd;

typedef struct {
    const VolumeWinograd *given;
    Bricks cut;
    Stack weights; /* G w G^T, with a row for each place down the depth and input */
} VolumeJob;

static void volume_weights_work(const void *job, Size start, Size stop, void *scratch) {
    const VolumeJob *p = job;
    const Argument *weight = &p->given->weight;
    Size inputs = weight->shape[3], outputs = weight->shape[4];
    for (Size row = start; row < stop; row++) {
        const float *from = weight->floats + (row / inputs * 9 * inputs + row % inputs) * outputs;
        for (Size c = 0; c < round_up(outputs, BLOCK); c += LANES) {
            Size n = smaller(LANES, outputs - c);
            Vector w[POINTS];
            for (int j = 0; j < 3; j++) {
                for (int i = 0; i < 3; i++)
                    w[6 * i + j] = n > 0 ? load(from + (3 * i + j) * inputs * outputs + c, n) : splat(0);
                evaluate_at_points(w + j, 6, 3);
            }
            for (int i = 0; i < 6; i++) evaluate_at_points(w + 6 * i, 1, 3);
            scale_points(w);
            for (int point = 0; point < POINTS; point++) store(entry_of(p->weights, point, row, c), w[point], LANES);
        }
    }
}

/* Multiply a brick's inputs `v` by the weights of one point and block of outputs. Whole tiles of rows are written. */
static void multiply_brick(const VolumeJob *p, Brick brick, Stack v, int point, Size output, float *m) {
    Size places = p->given->weight.shape[0], inputs = p->given->weight.shape[3];
    for (Size row = 0; row < brick.slices * brick.patches; row += BLOCK_TILE) {
        BlockSums sums = {0};
        for (Size place = 0; place < places; place++)
            for (Size c = 0; c < inputs; c += BLOCK)
                add_products(sums, entry_of(v, point, row + place * brick.patches, c), BLOCK, 1,
                             entry_of(p->weights, point, place * inputs + c, output), smaller(BLOCK, inputs - c));
        store_sums(m + row * BLOCK, sums, false);
    }
}

static void volume_work(const void *job, Size start, Size stop, void *scratch) {
    const VolumeJob *p = job;
    const VolumeWinograd *given = p->given;
    Size places = given->weight.shape[0], inputs = given->weight.shape[3], outputs = given->weight.shape[4];
    Stack v = stack_at(scratch, input_rows(&p->cut, places), inputs);
    Stack m = stack_at(v.numbers + POINTS * v.point_step, BRICK_PATCHES, outputs);
    Brick brick = brick_at(&p->cut, start);
    transform_inputs(&given->x, &given->border, brick, places, 0, inputs, v);
    Size results = brick.slices * brick.patches, used = results + (places - 1) * brick.patches;
    Size spare = round_up(results, BLOCK_TILE) - results; /* rows that the last tile reads; subnormals would be slow */
    for (int point = 0; point < POINTS; point++) {
        for (Size c = 0; spare && c < inputs; c += BLOCK)
            memset(entry_of(v, point, used, c), 0, spare * BLOCK * sizeof(float));
        for (Size c = 0; c < outputs; c += BLOCK) multiply_brick(p, brick, v, point, c, entry_of(m, point, 0, c));
    }
    write_brick(m, given->bias.floats, brick, &given->y);
}

static const char *winograd_volumes(const void *arguments) {
    const VolumeWinograd *given = arguments;
    const Size *shape = given->weight.shape;
    if (shape[1] != 3 || !given->weight.size || !given->y.size) return "expected a kernel of n x 3 x 3, and volumes";
    VolumeJob p = {given, bricks_of(&given->y), stack_at(NULL, shape[0] * shape[3], shape[4])};
    char *memory = malloc(POINTS * p.weights.point_step * sizeof(float) + CACHE_LINE);
    if (!memory) return OUT_OF_MEMORY;
    p.weights.numbers = aligned(memory);
    Size floats = stack_at(NULL, input_rows(&p.cut, shape[0]), shape[3]).point_step;
    floats += stack_at(NULL, BRICK_PATCHES, shape[4]).point_step;
    const char *fault = run_tasks(volume_weights_work, &p, shape[0] * shape[3], grain_of(POINTS * shape[4]), 0);
    if (!fault) fault = run_tasks(volume_work, &p, p.cut.count, 1, POINTS * floats * sizeof(float));
    free(memory);
    return fault;
}

static const Kernel WINOGRAD_VOLUMES = {"winograd_volumes",
                                        winograd_volumes,
                                        {{"x", FLOAT32, "bdhwc"},
                                         {"weight", FLOAT32, "niick"},
                                         {"bias", FLOAT32 | OPTIONAL, "k"},
                                         {"y", FLOAT32 | WRITTEN, "bzyxk"},
                                         VOLUME_BORDER_PARAMETERS}};

/* The gradient of the weight. A task sums over a part of the bricks, for some inputs and some outputs. */

enum { TASK_CHANNELS = 2 * BLOCK, LEAST_BRICKS = 4, WANTED_VOLUME_TASKS = 8 };

typedef struct {
    Argument x, dy, gradient;
    VolumeBorder border;
    Argument add;
} VolumeGradient;

typedef struct {
    const VolumeGradient *given;
    Bricks cut;
    Size parts, input_groups, output_groups;
    Stack v, z, u;  /* without their numbers: the transformed x and dy, and the sums of their products */
    float *partial; /* a gradient for each part, if there are several */
} VolumeGradientJob;

/* u = v^T z, or u += that, for one point. `u` has `inputs` rows for each place down the depth. */
static void multiply_transposed(Brick brick, Stack v, Stack z, Stack u, int point, Size places, Size inputs,
                                Size outputs, bool add) {
    for (Size output = 0; output < outputs; output += BLOCK) {
        for (Size place = 0; place < places; place++) {
            for (Size c = 0; c < inputs; c += BLOCK_TILE) {
                BlockSums sums = {0};
                add_products(sums, entry_of(v, point, place * brick.patches, c), 1, BLOCK,
                             entry_of(z, point, 0, output), brick.slices * brick.patches);
                store_sums(entry_of(u, point, place * round_up(inputs, BLOCK) + c, output), sums, add);
            }
        }
    }
}

/* Write G^T u G of one row of `u` into the 3 x 3 rows of a gradient that lie `step` apart, or add it. */
static void write_gradient(Stack u, Size row, Size outputs, float *gradient, Size step, bool add) {
    FOR_VECTORS(c, n, outputs, {
        Vector w[POINTS];
        for (int point = 0; point < POINTS; point++) w[point] = load(entry_of(u, point, row, c), LANES);
        scale_points(w);
        for (int j = 0; j < 6; j++) sum_over_points(w + j, 6, 3);
        for (int i = 0; i < 3; i++) {
            sum_over_points(w + 6 * i, 1, 3);
            for (int j = 0; j < 3; j++) {
                float *to = gradient + (3 * i + j) * step + c;
                store(to, add ? load(to, n) + w[6 * i + j] : w[6 * i + j], n);
            }
        }
    });
}

static void volume_gradient_work(const void *job, Size task, Size next_task, void *scratch) {
    const VolumeGradientJob *p = job;
    const VolumeGradient *given = p->given;
    Size places = given->gradient.shape[0], all_inputs = given->gradient.shape[3],
         all_outputs = given->gradient.shape[4];
    Size output = task % p->output_groups * TASK_CHANNELS, outputs = smaller(TASK_CHANNELS, all_outputs - output);
    Size input = task / p->output_groups % p->input_groups * TASK_CHANNELS;
    Size inputs = smaller(TASK_CHANNELS, all_inputs - input), part = task / p->output_groups / p->input_groups;
    Size start = p->cut.count * part / p->parts, stop = p->cut.count * (part + 1) / p->parts;
    Stack v = p->v, z = p->z, u = p->u;
    v.numbers = scratch;
    z.numbers = v.numbers + POINTS * v.point_step;
    u.numbers = z.numbers + POINTS * z.point_step;
    for (Size number = start; number < stop; number++) {
        Brick brick = brick_at(&p->cut, number);
        transform_inputs(&given->x, &given->border, brick, places, input, inputs, v);
        transform_brick(&given->dy, &NO_BORDER, brick, 4, output, outputs, z);
        for (int point = 0; point < POINTS; point++)
            multiply_transposed(brick, v, z, u, point, places, inputs, outputs, number > start);
    }
    float *gradient = (p->partial ? p->partial + part * given->gradient.size : given->gradient.floats) + output;
    for (Size place = 0; place < places; place++)
        for (Size c = 0; c < inputs; c++)
            write_gradient(u, place * round_up(inputs, BLOCK) + c, outputs,
                           gradient + (place * 9 * all_inputs + input + c) * all_outputs, all_inputs * all_outputs,
                           given->add.integer && !p->partial);
}

static const char *winograd_volumes_weight_gradient(const void *arguments) {
    const VolumeGradient *given = arguments;
    const Argument *gradient = &given->gradient;
    const Size *shape = gradient->shape;
    if (shape[1] != 3 || !gradient->size || !given->dy.size) return "expected a kernel of n x 3 x 3, and volumes";
    VolumeGradientJob p = {given, bricks_of(&given->dy), 1, divide_up(shape[3], TASK_CHANNELS),
                           divide_up(shape[4], TASK_CHANNELS)};
    Size groups = p.input_groups * p.output_groups;
    while (groups * p.parts < WANTED_VOLUME_TASKS && p.cut.count / p.parts >= 2 * LEAST_BRICKS) p.parts *= 2;
    if (p.parts > 1 && !(p.partial = malloc(p.parts * gradient->size * sizeof(float)))) return OUT_OF_MEMORY;
    Size inputs = smaller(TASK_CHANNELS, shape[3]), outputs = smaller(TASK_CHANNELS, shape[4]);
    p.v = stack_at(NULL, input_rows(&p.cut, shape[0]), inputs);
    p.z = stack_at(NULL, BRICK_PATCHES, outputs);
    p.u = stack_at(NULL, shape[0] * round_up(inputs, BLOCK), outputs);
    size_t scratch = POINTS * (p.v.point_step + p.z.point_step + p.u.point_step) * sizeof(float);
    const char *fault = run_tasks(volume_gradient_work, &p, groups * p.parts, 1, scratch);
    if (p.partial && !fault)
        add_parts(p.partial, p.parts, gradient->size, gradient->size, gradient->floats, given->add.integer);
    free(p.partial);
    return fault;
}

static const Kernel WINOGRAD_VOLUMES_WEIGHT_GRADIENT = {"winograd_volumes_weight_gradient",
                                                        winograd_volumes_weight_gradient,
                                                        {{"x", FLOAT32, "bdhwc"},
                                                         {"dy", FLOAT32, "bzyxk"},
                                                         {"gradient", FLOAT32 | WRITTEN, "niick"},
                                                         VOLUME_BORDER_PARAMETERS,
                                                         {"add", INTEGER}}};
