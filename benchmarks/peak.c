/* The peak of a core: multiply-adds that wait for nothing, in its widest vectors. versus_torch.py compiles this. */
#if defined(__AVX512F__)
enum { LANES = 16, SUMS = 24 };
#elif defined(__AVX__)
enum { LANES = 8, SUMS = 12 };
#elif defined(__aarch64__)
enum { LANES = 4, SUMS = 24 };
#else
enum { LANES = 4, SUMS = 12 };
#endif

typedef float Vector __attribute__((vector_size(4 * LANES)));

static volatile Vector factor, term, result;

/* Return how many floating-point operations it did. */
double multiply_and_add(long turns) {
    Vector sums[SUMS], a = factor, b = term;
    for (int i = 0; i < SUMS; i++) sums[i] = result;
    for (long turn = 0; turn < turns; turn++)
#pragma GCC unroll 24
        for (int i = 0; i < SUMS; i++) sums[i] = sums[i] * a + b;
    for (int i = 0; i < SUMS; i++) result = sums[i];
    return 2.0 * LANES * SUMS * turns;
}
