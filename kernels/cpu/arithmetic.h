// The device's functions that the C library has not got, as far as our kernels use them.

using std::max;
using std::min;

inline int __float_as_int(float number) { return (int)__float_as_uint(number); }
inline float __int_as_float(int bits) { return __uint_as_float((unsigned int)bits); }

inline long long __double_as_longlong(double number) {
    long long bits;
    memcpy(&bits, &number, sizeof bits);
    return bits;
}

inline unsigned int __umulhi(unsigned int x, unsigned int y) { return (unsigned long long)x * y >> 32; }
inline int __popc(unsigned int x) { return __builtin_popcount(x); }

// Fibers change only at barriers and warp functions, so that a plain read and write are whole.
template <typename T>
T atomicExch(T *address, typename std::common_type<T>::type value) {
    const T old = *address;
    *address = value;
    return old;
}

template <typename T>
T atomicAdd(T *address, typename std::common_type<T>::type value) {
    const T old = *address;
    *address = old + value;
    return old;
}
