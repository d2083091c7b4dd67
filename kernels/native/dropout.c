/* Dropout: draw the mask by Philox4x32-10, and apply it. Defined in mpitrain/ops/dropout.py; the masks are the same. */

/* Turn a counter into four random words. */
INLINE void philox(uint32_t words[4], uint32_t key0, uint32_t key1) {
#pragma GCC unroll 10
    for (uint32_t round = 0; round < 10; round++) {
        uint32_t first = words[0], third = words[2];
        words[0] = (uint32_t)((uint64_t)third * 0xCD9E8D57u >> 32) ^ words[1] ^ (key0 + round * 0x9E3779B9u);
        words[2] = (uint32_t)((uint64_t)first * 0xD2511F53u >> 32) ^ words[3] ^ (key1 + round * 0xBB67AE85u);
        words[1] = third * 0xCD9E8D57u;
        words[3] = first * 0xD2511F53u;
    }
}

/* Return a bit for each of the 8 numbers that four random words serve: whether it is kept. */
INLINE uint32_t kept_byte(const uint32_t words[4], uint32_t level) {
    uint32_t byte = 0;
#pragma GCC unroll 8
    for (int bit = 0; bit < 8; bit++) byte |= ((words[bit / 2] >> bit % 2 * 16 & 0xFFFF) >= level) << bit;
    return byte;
}

typedef struct {
    Argument samples, words, key0, key1, step;
} RandomWords;

static void random_words_work(const void *job, Size start, Size stop, void *scratch) {
    const RandomWords *p = job;
    Size rows = p->samples.size, blocks = p->words.shape[2];
    uint32_t step = p->step.integer, key0 = p->key0.integer, key1 = p->key1.integer;
    for (Size row = start; row < stop; row++) {
        uint64_t sample = p->samples.integers[row];
        for (Size block = 0; block < blocks; block++) {
            uint32_t words[4] = {block, sample, sample >> 32, step};
            philox(words, key0, key1);
            for (int word = 0; word < 4; word++) p->words.integers[(word * rows + row) * blocks + block] = words[word];
        }
    }
}

static const char *random_words(const void *arguments) {
    const RandomWords *p = arguments;
    if (p->words.shape[0] != 4) return "expected four words for each block";
    return run_tasks(random_words_work, p, p->samples.size, grain_of(8 * p->words.shape[2]), 0);
}

static const Kernel RANDOM_WORDS = {"random_words",
                                    random_words,
                                    {{"samples", INT64, "r"},
                                     {"words", INT64 | WRITTEN, "wrb"},
                                     {"key0", INTEGER},
                                     {"key1", INTEGER},
                                     {"step", INTEGER}}};

typedef struct {
    Argument samples, mask, level, key0, key1, step, first;
} DropoutMask;

/* A byte of the mask for each of `count` counters. The compiler runs several counters in one vector. */
static void draw_bytes(uint8_t *restrict bytes, uint32_t count, uint64_t sample, const DropoutMask *p) {
    uint32_t level = p->level.integer, step = p->step.integer, key0 = p->key0.integer, key1 = p->key1.integer;
    uint32_t start = p->first.integer;
    for (uint32_t block = 0; block < count; block++) {
        uint32_t words[4] = {start + block, sample, sample >> 32, step};
        philox(words, key0, key1);
        bytes[block] = kept_byte(words, level);
    }
}

static void dropout_mask_work(const void *job, Size start, Size stop, void *scratch) {
    const DropoutMask *p = job;
    Size blocks = p->mask.shape[1];
    for (Size row = start; row < stop; row++)
        draw_bytes(p->mask.bytes + row * blocks, blocks, p->samples.integers[row], p);
}

static const char *dropout_mask(const void *arguments) {
    const DropoutMask *p = arguments;
    return run_tasks(dropout_mask_work, p, p->samples.size, grain_of(8 * p->mask.shape[1]), 0);
}

static const Kernel DROPOUT_MASK = {"dropout_mask",
                                    dropout_mask,
                                    {{"samples", INT64, "r"},
                                     {"mask", BYTES | WRITTEN, "rb"},
                                     {"level", INTEGER},
                                     {"key0", INTEGER},
                                     {"key1", INTEGER},
                                     {"step", INTEGER},
                                     {"first", INTEGER}}};

typedef struct {
    Argument mask, x, out, scale;
} Dropout;

INLINE void drop_rows(bool half, const Dropout *p, Size start, Size stop) {
    Size width = p->x.shape[1];
    Integers own_bit = ((Integers){0} + 1) << lane_numbers();
    float scale = p->scale.number;
    for (Size row = start; row < stop; row++) {
        const uint8_t *mask = p->mask.bytes + row * p->mask.shape[1];
        const void *x = number_at(&p->x, row * width);
        void *out = number_at(&p->out, row * width);
        FOR_VECTORS(j, n, width, {
            int32_t bits = (mask[j >> 3] | (n > 8 ? mask[(j >> 3) + 1] << 8 : 0)) >> (j & 7);
            Vector kept = where((own_bit & bits) == own_bit, splat(1), splat(0));
            store_as(half, out, j, load_as(half, x, j, n) * scale * kept, n);
        });
    }
}

static void dropout_work(const void *job, Size start, Size stop, void *scratch) {
    const Dropout *p = job;
    BY_TYPE(p->x, drop_rows, p, start, stop);
}

static const char *dropout(const void *arguments) {
    const Dropout *p = arguments;
    if (p->mask.shape[1] != divide_up(p->x.shape[1], 8)) return "expected a bit of the mask for each number";
    if (p->x.type != p->out.type) return "expected x and out of one type";
    return run_tasks(dropout_work, p, p->x.shape[0], grain_of(p->x.shape[1]), 0);
}

static const Kernel DROPOUT = {
    "dropout",
    dropout,
    {{"mask", BYTES, "rb"}, {"x", FACTORS, "rw"}, {"out", FACTORS | WRITTEN, "rw"}, {"scale", NUMBER}}};
