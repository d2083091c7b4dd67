// A thread's sum of squares, in double: no square of a float overflows there.
//
// Most GPUs are 32 or 64 times slower in double than in float. So the squares of a group are first summed in two floats,
// the sum and its rounding error (Ogita, Rump and Oishi 2005, Dot2), which together have about 46 bits. That needs a file
// that rounds after each operation. Include flat.cuh first.

struct SumOfSquares {
    double sum = 0;
    bool is_large = false;  // so large that a square which underflows in float does not count

    template <typename T, int N>
    __device__ __forceinline__ void add(const Group<T, N> &numbers) {
        if constexpr (sizeof(T) < sizeof(double)) {
            float high = 0, low = 0;
            for (int k = 0; k < N; ++k) {
                const float number = widen(numbers[k]), square = number * number;
                const float total = high + square, added = total - high;
                low += (high - (total - added)) + (square - added);
                if constexpr (sizeof(T) == sizeof(float))  // the square of a half type is exact
                    low += fmaf(number, number, -square);
                high = total;
            }
            is_large |= high > 1e-20f;
            if (is_large && high < 1e37f) {
                sum += double(high) + low;
                return;
            }
        }
        for (int k = 0; k < N; ++k) {
            const double number = widen(numbers[k]);
            sum += number * number;
        }
    }
};
