/* Transposes 16 x 16 words in registers, for vectors of 16 lanes. */

#ifdef __clang__
#define SHUFFLE_LANES __builtin_shufflevector
#else
#define SHUFFLE_LANES(a, b, ...) __builtin_shuffle(a, b, (Integers){__VA_ARGS__})
#endif

/* Interleave the numbers of a square's upper half with those of its lower half. That rotates the 8 bits of each
   number's index by one, so four times swap its row and its column. */
INLINE void interleave_halves(const Vector *from, Vector *to) {
#pragma GCC unroll 8
    for (int i = 0; i < 8; i++) {
        Vector upper = from[i], lower = from[8 + i];
        to[2 * i] = SHUFFLE_LANES(upper, lower, 0, 16, 1, 17, 2, 18, 3, 19, 4, 20, 5, 21, 6, 22, 7, 23);
        to[2 * i + 1] = SHUFFLE_LANES(upper, lower, 8, 24, 9, 25, 10, 26, 11, 27, 12, 28, 13, 29, 14, 30, 15, 31);
    }
}

INLINE void transpose_square(Vector square[16]) {
    Vector other[16];
    interleave_halves(square, other);
    interleave_halves(other, square);
    interleave_halves(square, other);
    interleave_halves(other, square);
}
