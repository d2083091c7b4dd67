// target = keep * target + factor * vector, in one pass over flat vectors. The
// NumPy twin is `add_scaled` in mpitrain/ops/flat.py. Both round each product
// to the target's type, and then their sum.
//
// Rounds after each operation: --fmad=false

#include "entry.cuh"
#include "flat.cuh"

template <typename T, typename V> struct AddScaled {
  T *target;
  const V *vector;
  wide<T> keep, factor;

  template <int N> __device__ __forceinline__ void at(long long i) const {
    Group<T, N> own = read<N>(target, i);
    const Group<wide<T>, N> added = read_slopes<N>(vector, i, factor);
    for (int k = 0; k < N; ++k)
      own[k] = narrow<T>(widen(narrow<T>(keep * widen(own[k]))) +
                         widen(narrow<T>(added[k])));
    write<N>(target, i, own);
  }
};

#define ADD_SCALED(SUFFIX, T, V)                                               \
  ENTRY(add_scaled_##SUFFIX)                                                   \
  (T * target, const V *vector, wide<T> keep, wide<T> factor,                  \
   const double *numbers, long long count) {                                   \
    constexpr int N = 16 / sizeof(wide<T>);                                    \
    const Live<wide<T>> live{numbers};                                         \
    const AddScaled<T, V> step{target, vector, live(0, keep),                  \
                               live(1, factor)};                               \
    walk_all<N>(step, fits<N>(target) && fits<N>(vector), count);              \
  }
ADD_SCALED(float64_float64, double, double)
ADD_SCALED(float32_float32, float, float)
ADD_SCALED(float32_float16, float, __half)
ADD_SCALED(float32_bfloat16, float, __nv_bfloat16)
ADD_SCALED(float16_float32, __half, float)
ADD_SCALED(bfloat16_float32, __nv_bfloat16, float)
