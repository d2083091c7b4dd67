/* Blocks of a matrix as 16-bit integers, packed for integer_matmul.c. Defined in mpitrain/ops/integer_matmul.py.

   A line is a row of a or a column of b. Eight lines at a time are copied into a stage of depth x 8, whatever their
   layout was, and are measured and rounded there. All sums and maxima are exact, so their order does not matter.

   Packed, numbers k and k + 1 of a line share a word, and the words of LANES lines make a vector. Both paths pack with
   AVX2. */

enum {
    BLOCK_LINES = 2048,
    BLOCK_DEPTH = 640,
    DEEP = 8192,
    BLOCK_OF_DEEP = 128,
    STAGED_LINES = 32, /* at a time, if the lines are adjacent in memory: else only parts of cache lines are read */
    MOST_SCANS = 16,   /* threads that look for the largest numbers of a factor */
    COARSE_TOP = 127,
    LARGEST_INTEGER = 16383,
    LONGEST_LINE = 46000,
    BALANCE_FLOOR = 16,
    MOST_SHIFT = 110,
    MOST_SECOND_SHIFT = 2,
};

/* A block of a or of b. Number k of line i is stored at line_offsets[i] + depth_offsets[k]. */
typedef struct {
    const Argument *array;
    Axes line_axes, depth_axes;
    bool along_depth; /* runs of 8 adjacent numbers go along the depth; else across the lines */
    Size lines, depth, line_offsets[BLOCK_LINES], depth_offsets[BLOCK_DEPTH];
    float tops[MOST_SCANS][2][BLOCK_DEPTH]; /* each scan's largest magnitudes in even and in odd lines */
    float balance[BLOCK_DEPTH];             /* powers of two, by which the numbers are multiplied first */
    float scales[BLOCK_LINES];              /* 2^15 times the value of an integer 1 */
    int32_t starts[BLOCK_LINES];            /* what Winograd's inner product adds too much, negated */
    int32_t *words;
} Factor;

typedef __m256 Stage[BLOCK_DEPTH + 2]; /* with 2 more, stages begin in different sets of the cache */

/* Return whether these axes have adjacent numbers in runs of 8. The last run may be shorter. */
static bool has_runs(const Axes *axes) {
    int last = axes->count - 1;
    return axes->strides[last] == 1 && (last == 0 || axes->shape[last] % 8 == 0);
}

INLINE Size words_of_line(Size depth) { return round_up(depth, 8) / 2; }

/* Return the first word of a line. Its next one is LANES further. */
INLINE int32_t *packed_line(const Factor *factor, Size line) {
    return factor->words + line / LANES * LANES * words_of_line(factor->depth) + line % LANES;
}

INLINE const char *address_in(const Factor *factor, bool half, Size offset) {
    return (const char *)factor->array->data + offset * (half ? 2 : 4);
}

/* Return `n` adjacent numbers of float32, or of bfloat16 if `half`; the other lanes are 0. */
INLINE __m256 load_run(const char *from, bool half, Size n) {
    _Alignas(32) char padded[32];
    if (n < 8) from = memcpy(memset(padded, 0, sizeof padded), from, n * (half ? 2 : 4));
    if (!half) return _mm256_loadu_ps((const float *)from);
    return (__m256)_mm256_slli_epi32(_mm256_cvtepu16_epi32(_mm_loadu_si128((const __m128i *)from)), 16);
}

/* Compare magnitudes as integers: then NaN is the largest. */
INLINE __m256 larger_magnitude(__m256 top, __m256 x) {
    return (__m256)_mm256_max_epi32((__m256i)top, _mm256_and_si256((__m256i)x, _mm256_set1_epi32(INT32_MAX)));
}

/* Find the largest magnitudes in one of so many `scans` of a block. It reads memory in its order. */
INLINE void scan_tops(Factor *factor, bool half, Size scan, Size scans) {
    float(*tops)[BLOCK_DEPTH] = memset(factor->tops[scan], 0, sizeof *factor->tops);
    const Size *outer = factor->along_depth ? factor->line_offsets : factor->depth_offsets;
    const Size *inner = factor->along_depth ? factor->depth_offsets : factor->line_offsets;
    Size count = factor->along_depth ? factor->lines : factor->depth;
    Size length = factor->along_depth ? factor->depth : factor->lines;
    for (Size i = count * scan / scans; i < count * (scan + 1) / scans; i++) {
        const char *from = address_in(factor, half, outer[i]);
        const char *later = address_in(factor, half, outer[smaller(i + 2, count - 1)]);
        __m256 top = {0};
        for (Size j = 0; j < length; j += 8) {
            Size offset = inner[j] * (half ? 2 : 4);
            __builtin_prefetch(later + offset, 0, 2);
            __m256 x = load_run(from + offset, half, length - j);
            if (factor->along_depth) {
                _mm256_storeu_ps(tops[i % 2] + j, larger_magnitude(_mm256_loadu_ps(tops[i % 2] + j), x));
            } else {
                top = larger_magnitude(top, x);
            }
        }
        if (factor->along_depth) continue;
        top = larger_magnitude(top, _mm256_permute2f128_ps(top, top, 1));
        top = larger_magnitude(top, _mm256_permute_ps(top, 0x4E));
        tops[0][i] = top[0];
        tops[1][i] = top[1];
    }
}

INLINE double at_most(double x, double most) { return x < most ? x : most; }
INLINE double no_less(double x, double least) { return x > least ? x : least; }

/* Merge the scans. Write for each channel the magnitude that even and odd lines both reach, and the largest one. */
static void channel_sizes(Factor *factor, Size scans, double *shared, double *largest) {
    float(*tops)[BLOCK_DEPTH] = factor->tops[0];
    for (Size scan = 1; scan < scans; scan++)
        for (int odd = 0; odd < 2; odd++)
            for (Size k = 0; k < factor->depth; k += 8) {
                __m256 found = _mm256_loadu_ps(factor->tops[scan][odd] + k);
                _mm256_storeu_ps(tops[odd] + k, larger_magnitude(_mm256_loadu_ps(tops[odd] + k), found));
            }
    for (Size k = 0; k < factor->depth; k++) {
        double even = tops[0][k] <= FLT_MAX ? tops[0][k] : 0, odd = tops[1][k] <= FLT_MAX ? tops[1][k] : 0;
        shared[k] = at_most(even, odd);
        largest[k] = no_less(even, odd);
    }
}

/* Make the sizes of both factors multiples of their means. */
static void make_relative(double *of_a, double *of_b, Size depth) {
    double sum_of_a = 0, sum_of_b = 0;
    for (Size k = 0; k < depth; k++) sum_of_a += of_a[k], sum_of_b += of_b[k];
    double for_a = sum_of_a ? 1 / (sum_of_a / depth) : 1, for_b = sum_of_b ? 1 / (sum_of_b / depth) : 1;
    for (Size k = 0; k < depth; k++) of_a[k] *= for_a, of_b[k] *= for_b;
}

/* Return half of the ratio's logarithm to the base 2, rounded, and at `most` this far from 0. */
INLINE int shift_for(double ratio, int most) {
    int64_t bits;
    memcpy(&bits, &ratio, sizeof bits);
    return larger(-most, smaller(((bits >> 52) - 1022) >> 1, most));
}

INLINE float power_of_two(int exponent) { return float_of((uint32_t)(127 + exponent) << 23); }

/* Move a power of two between each column of a and its row of b, so that they are equally large. */
static void balance_factors(Factor *a, Factor *b, Size scans) {
    double of_a[BLOCK_DEPTH], of_b[BLOCK_DEPTH], top_of_a[BLOCK_DEPTH], top_of_b[BLOCK_DEPTH], sum = 0;
    int shifts[BLOCK_DEPTH];
    Size depth = a->depth;
    channel_sizes(a, scans, of_a, top_of_a);
    channel_sizes(b, scans, of_b, top_of_b);
    make_relative(of_a, of_b, depth);
    for (Size k = 0; k < depth; k++) sum += of_a[k] * of_b[k];
    double least = sum ? sum / depth / BALANCE_FLOOR : 1, root = sqrt(least), floor = 1.0 / BALANCE_FLOOR;
    for (Size k = 0; k < depth; k++) {
        double left = no_less(of_a[k], least / no_less(of_b[k], root));
        double right = no_less(of_b[k], least / no_less(of_a[k], root));
        shifts[k] = shift_for(left / right, MOST_SHIFT);
        top_of_a[k] *= power_of_two(-shifts[k]);
        top_of_b[k] *= power_of_two(shifts[k]);
    }
    make_relative(top_of_a, top_of_b, depth);
    for (Size k = 0; k < round_up(depth, 8); k++) {
        double ratio = k < depth ? no_less(top_of_a[k], floor) / no_less(top_of_b[k], floor) : 1;
        int shift = (k < depth ? shifts[k] : 0) + shift_for(ratio, MOST_SECOND_SHIFT);
        a->balance[k] = power_of_two(-shift);
        b->balance[k] = power_of_two(shift);
    }
}

INLINE void transpose_eight(__m256 rows[8]) {
    __m256 pairs[8], fours[8];
#pragma GCC unroll 4
    for (int i = 0; i < 8; i += 2) {
        pairs[i] = _mm256_unpacklo_ps(rows[i], rows[i + 1]);
        pairs[i + 1] = _mm256_unpackhi_ps(rows[i], rows[i + 1]);
    }
#pragma GCC unroll 4
    for (int i = 0; i < 8; i += 2) {
        int first = i / 4 * 4 + i / 2 % 2;
        __m256 inner = _mm256_shuffle_ps(pairs[first], pairs[first + 2], 0x4E); /* blends are cheaper than shuffles */
        fours[i] = _mm256_blend_ps(pairs[first], inner, 0xCC);
        fours[i + 1] = _mm256_blend_ps(pairs[first + 2], inner, 0x33);
    }
#pragma GCC unroll 4
    for (int i = 0; i < 4; i++) {
        rows[i] = _mm256_permute2f128_ps(fours[i], fours[i + 4], 0x20);
        rows[i + 4] = _mm256_permute2f128_ps(fours[i], fours[i + 4], 0x31);
    }
}

/* Stage 8 lines whose runs go along the depth, balanced. Return their largest magnitudes. Lines beyond the block
   repeat its last one. */
INLINE __m256 stage_along(const Factor *factor, bool half, Size first, __m256 *stage) {
    const char *lines[8];
    for (int i = 0; i < 8; i++)
        lines[i] = address_in(factor, half, factor->line_offsets[smaller(first + i, factor->lines - 1)]);
    Size ahead = address_in(factor, half, factor->line_offsets[smaller(first + 8, factor->lines - 1)]) - lines[0];
    __m256 top = {0}, rows[8];
    for (Size k = 0, depth = factor->depth; k < depth; k += 8) {
        Size offset = factor->depth_offsets[k] * (half ? 2 : 4);
        __m256 balance = _mm256_loadu_ps(factor->balance + k);
        if (k + 8 <= depth) {
#pragma GCC unroll 8
            for (int i = 0; i < 8; i++) {
                __builtin_prefetch((const void *)((uintptr_t)lines[i] + offset + ahead), 0, 2);
                rows[i] = load_run(lines[i] + offset, half, 8) * balance;
            }
        } else {
            for (int i = 0; i < 8; i++) stage[k + i] = load_run(lines[i] + offset, half, depth - k) * balance;
#pragma GCC unroll 8
            for (int i = 0; i < 8; i++) rows[i] = stage[k + i];
        }
        transpose_eight(rows);
#pragma GCC unroll 8
        for (int i = 0; i < 8; i++) top = larger_magnitude(top, stage[k + i] = rows[i]);
    }
    return top;
}

/* Stage so many `runs` of 8 adjacent lines, balanced, and write their largest magnitudes. A run has `n` lines. */
INLINE void stage_across(const Factor *factor, bool half, Size first, int runs, Size n, Stage *stages, __m256 *tops) {
    const char *lines[STAGED_LINES / 8];
    __m256 found[STAGED_LINES / 8] = {0};
    for (int run = 0; run < runs; run++) lines[run] = address_in(factor, half, factor->line_offsets[first + 8 * run]);
    Size depth = factor->depth, bytes = half ? 2 : 4;
    for (Size k = 0; k < depth; k++) {
        Size offset = factor->depth_offsets[k] * bytes,
             later = factor->depth_offsets[smaller(k + 12, depth - 1)] * bytes;
        __m256 balance = _mm256_set1_ps(factor->balance[k]);
#pragma GCC unroll 4
        for (int run = 0; run < runs; run++) {
            __builtin_prefetch(lines[run] + later);
            found[run] =
                larger_magnitude(found[run], stages[run][k] = load_run(lines[run] + offset, half, n) * balance);
        }
    }
    for (int run = 0; run < runs; run++) {
        tops[run] = found[run];
        for (Size k = depth; k % 8; k++) stages[run][k] = _mm256_setzero_ps();
    }
}

/* Return two numbers times `factor`, rounded, in the halves of a word. The addend leaves them in the lowest bits. */
INLINE __m256i rounded_pair(const __m256 *numbers, __m256 factor) {
    __m256i low = (__m256i)_mm256_fmadd_ps(numbers[0], factor, _mm256_set1_ps(0x1.8p23f));
    __m256i high = (__m256i)_mm256_fmadd_ps(numbers[1], factor, _mm256_set1_ps(0x1.8p23f));
    return _mm256_blend_epi16(low, _mm256_slli_epi32(high, 16), 0xAA);
}

/* Round the 8 lines of a stage, and pack them as the lines from `first` on. */
static void quantise_stage(Factor *factor, Size first, const __m256 *stage, __m256 top) {
    Size depth = round_up(factor->depth, 8);
    __m256 coarse = (float)COARSE_TOP / larger_magnitude(top, _mm256_set1_ps(0x1p-112f));
    __m256i squares = {0}, excess = {0};
#pragma GCC unroll 4
    for (Size k = 0; k < depth; k += 2) {
        __m256i pair = rounded_pair(stage + k, coarse);
        squares = _mm256_add_epi32(squares, _mm256_madd_epi16(pair, pair));
    }
    __m256 length = _mm256_sqrt_ps(_mm256_cvtepi32_ps(squares)) + 0.5f * sqrtf(factor->depth);
    __m256 fine = coarse * _mm256_min_ps((float)LONGEST_LINE / length, _mm256_set1_ps(LARGEST_INTEGER / COARSE_TOP));
    __m256i *to = (__m256i *)packed_line(factor, first);
#pragma GCC unroll 2
    for (Size k = 0; k < depth; k += 4, to += LANES / 4) {
        __m256i even = rounded_pair(stage + k, fine), odd = rounded_pair(stage + k + 2, fine);
        to[0] = even;
        to[LANES / 8] = odd;
        if (LANES == 8) excess = _mm256_sub_epi32(excess, _mm256_madd_epi16(even, odd));
    }
    _mm256_storeu_ps(factor->scales + first, 0x1p15f / fine);
    _mm256_storeu_si256((__m256i *)(factor->starts + first), excess);
}

/* Pack STAGED_LINES lines, from `first` on. Where the block ends earlier, the rest is as if it were zeros. */
INLINE void pack_lines(Factor *factor, bool half, Size first, Stage *stages) {
    __m256 tops[STAGED_LINES / 8];
    bool at_once = !factor->along_depth && first + STAGED_LINES <= factor->lines;
    if (at_once) stage_across(factor, half, first, STAGED_LINES / 8, 8, stages, tops);
    for (Size run = 0, line = first; run < STAGED_LINES / 8; run++, line += 8) {
        if (line >= factor->lines) {
            memset(stages, 0, sizeof *stages);
            tops[run] = _mm256_setzero_ps();
        } else if (factor->along_depth) {
            tops[run] = stage_along(factor, half, line, *stages);
        } else if (!at_once) {
            stage_across(factor, half, line, 1, factor->lines - line, stages, tops + run);
        }
        quantise_stage(factor, line, stages[at_once ? run : 0], tops[run]);
    }
}
