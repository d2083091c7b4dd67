// The types of PTX. Each reads a value from the bits of a register, and writes one back, rounded.
#pragma once

#include "machine.h"

template <typename To, typename From>
To bits_as(From value) {
    return __builtin_bit_cast(To, value);
}

template <typename V, typename W>
struct Integer {
    using Value = V;
    using Wide = W;  // holds any product of two values
    static constexpr int bits = 8 * sizeof(V), count = 1;
    static constexpr bool is_float = false, is_signed = V(-1) < 0;
    static V read(u64 stored) { return V(stored); }
    static u64 write(V value) { return u64(value); }
};

using type_s8 = Integer<signed char, long long>;
using type_s16 = Integer<short, long long>;
using type_s32 = Integer<int, long long>;
using type_s64 = Integer<long long, __int128>;
using type_u8 = Integer<u8, u64>;
using type_u16 = Integer<u16, u64>;
using type_u32 = Integer<u32, u64>;
using type_u64 = Integer<u64, unsigned __int128>;
using type_b8 = type_u8;
using type_b16 = type_u16;
using type_b32 = type_u32;
using type_b64 = type_u64;

struct type_pred : type_u8 {
    static u8 read(u64 stored) { return stored & 1; }
    static u64 write(u8 value) { return value & 1; }
};

// Half types are computed in double, where sums and products of their values are rounded only once.
template <typename V, int BITS>
struct Float {
    using Value = V;
    static constexpr int bits = BITS, count = 1;
    static constexpr bool is_float = true, is_signed = false;
};

struct type_f64 : Float<double, 64> {
    static double read(u64 stored) { return bits_as<double>(stored); }
    static u64 write(double value) { return bits_as<u64>(value); }
};

struct type_f32 : Float<float, 32> {
    static float read(u64 stored) { return bits_as<float>(u32(stored)); }
    static u64 write(float value) { return bits_as<u32>(value); }
};

struct type_f16 : Float<double, 16> {
    static float read(u64 stored) { return bits_as<_Float16>(u16(stored)); }
    static u64 write(auto value) { return bits_as<u16>(_Float16(value)); }
};

struct type_bf16 : Float<double, 16> {
    static float read(u64 stored) { return bits_as<float>(u32(stored) << 16); }
    static u64 write(float value) {
        const u32 all = bits_as<u32>(value);
        return value != value ? 0x7fff : (all + 0x7fff + (all >> 16 & 1)) >> 16;
    }
    // Round to the odd one of two neighbouring floats first: then the second rounding gives the nearest value.
    static u64 write(double value) {
        u32 all = bits_as<u32>(float(value));
        if (bits_as<float>(all) != value && all % 2 == 0)
            all += __builtin_fabs(bits_as<float>(all)) < __builtin_fabs(value) ? 1 : -1;
        return write(bits_as<float>(all));
    }
};

// Two values in one register, the first in the low half.
template <typename Half>
struct Pair : Half {
    static constexpr int count = 2;
};
using type_f16x2 = Pair<type_f16>;
using type_bf16x2 = Pair<type_bf16>;
