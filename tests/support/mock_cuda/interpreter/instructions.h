// What each instruction does, by NVIDIA's "Parallel Thread Execution ISA", chapter "Instruction Set".
//
// `add.rn.ftz.f32` is `op_add<_rn | _ftz, type_f32>`. An instruction lists the modifiers that it knows. Any other
// instruction, modifier or type does not compile, and so is refused. Approximate functions give the exact result.
#pragma once

#include "types.h"

using Modifiers = unsigned __int128;
#define BIT Modifiers(1) << __COUNTER__
constexpr Modifiers _rn = BIT, _rz = BIT, _rm = BIT, _rp = BIT, _rni = BIT, _rzi = BIT, _rmi = BIT, _rpi = BIT,
                    _ftz = BIT, _sat = BIT, _approx = BIT, _full = BIT, _lo = BIT, _hi = BIT, _wide = BIT, _cc = BIT,
                    _NaN = BIT, _eq = BIT, _ne = BIT, _lt = BIT, _le = BIT, _gt = BIT, _ge = BIT, _ls = BIT, _hs = BIT,
                    _equ = BIT, _neu = BIT, _ltu = BIT, _leu = BIT, _gtu = BIT, _geu = BIT, _num = BIT, _nan = BIT,
                    _and = BIT, _or = BIT, _xor = BIT, _global = BIT, _shared = BIT, _local = BIT, _param = BIT,
                    _const = BIT, _to = BIT, _v2 = BIT, _v4 = BIT, _add = BIT, _min = BIT, _max = BIT, _exch = BIT,
                    _cas = BIT, _sync = BIT, _aligned = BIT, _up = BIT, _down = BIT, _bfly = BIT, _idx = BIT,
                    _ballot = BIT, _any = BIT, _all = BIT, _l = BIT, _r = BIT, _wrap = BIT, _clamp = BIT,
                    _shiftamt = BIT, _m8n8 = BIT, _x1 = BIT, _x2 = BIT, _x4 = BIT, _trans = BIT, _m16n8k16 = BIT,
                    _row = BIT, _col = BIT;
constexpr Modifiers DIRECTED = _rz | _rm | _rp, FLOATING = _rn | DIRECTED | _ftz | _sat;
constexpr Modifiers SPACES = _global | _shared | _local | _param | _const, VECTORS = _v2 | _v4;

#define INSTRUCTION(NAME, KNOWN)                                                                   \
    template <Modifiers M, typename T = type_b32, typename S = T, typename = T, typename = T>      \
        requires(!(M & ~Modifiers(KNOWN)))                                                         \
    void op_##NAME(Lanes x)
#define HAS(SOME) bool(M & (SOME))

// Floating point: rounding, subnormal numbers and saturation.

template <Modifiers M>
struct Rounding {  // sets the direction of the host's arithmetic while it lives
    static void set(u32 direction) {
        const u32 control = 0x1f80 | direction << 13;
        if constexpr (HAS(DIRECTED))
            asm volatile("ldmxcsr %0" ::"m"(control) : "memory");
    }
    Rounding() { set(HAS(_rm) ? 1 : HAS(_rp) ? 2 : 3); }
    ~Rounding() { set(0); }
};

template <Modifiers M, typename T>
u64 flushed(u64 stored) {
    if constexpr (HAS(_ftz) && T::is_float && T::bits == 32)
        return stored & 0x7f800000 ? stored : stored & 0x80000000;
    return stored;
}

template <Modifiers M, typename T>
auto read(u64 stored) {
    return T::read(flushed<M, T>(stored));
}

template <Modifiers M, typename T>
u64 write(auto value) {
    static_assert(!HAS(_sat) || T::is_float, "integers do not saturate here");
    static_assert(!HAS(_rm | _rp) || T::bits > 16, "half types are not rounded up or down here");
    if constexpr (HAS(_sat))
        value = value > 0 ? value < 1 ? value : 1 : 0;
    if constexpr (HAS(_rz) && __is_same(T, type_bf16))
        return bits_as<u32>(float(value)) >> 16;
    return flushed<M, T>(T::write(value));
}

// Set operand 0 to a `formula` of the values of operands 1, 2 and 3; for a pair, of both halves.
template <Modifiers M, typename T>
void compute(Lanes x, auto formula) {
    using V = typename T::Value;
    Rounding<M> rounding;
    x.each([&](int lane) {
        u64 result = 0;
        for (int shift = 0; shift < T::count * T::bits; shift += T::bits) {
            const auto value = [&](int operand) -> V { return read<M, T>(x(operand, lane) >> shift); };
            result |= write<M, T>(V(formula(value(1), value(2), value(3)))) << shift;
        }
        x(0, lane) = result;
    });
}

#define ARITHMETIC(NAME, KNOWN, FORMULA) \
    INSTRUCTION(NAME, KNOWN) { compute<M, T>(x, [](auto a, auto b, auto c) { return FORMULA; }); }
#define MATH(NAME, ...) (sizeof a == 4 ? __builtin_##NAME##f(__VA_ARGS__) : __builtin_##NAME(__VA_ARGS__))

ARITHMETIC(neg, _ftz, -a)
ARITHMETIC(abs, _ftz, T::is_float ? decltype(a)(MATH(fabs, a)) : a < 0 ? -a : a)
ARITHMETIC(fma, FLOATING, MATH(fma, a, b, c))
ARITHMETIC(rcp, FLOATING | _approx, 1 / a)
ARITHMETIC(sqrt, FLOATING | _approx, MATH(sqrt, a))
ARITHMETIC(rsqrt, _ftz | _approx, 1 / __builtin_sqrt(a))
ARITHMETIC(ex2, _ftz | _approx, MATH(exp2, a))
ARITHMETIC(lg2, _ftz | _approx, MATH(log2, a))
ARITHMETIC(sin, _ftz | _approx, MATH(sin, a))
ARITHMETIC(cos, _ftz | _approx, MATH(cos, a))
ARITHMETIC(tanh, _approx, MATH(tanh, a))
ARITHMETIC(copysign, 0, MATH(copysign, b, a))
ARITHMETIC(and, 0, a & b)
ARITHMETIC(or, 0, a | b)
ARITHMETIC(xor, 0, a ^ b)
ARITHMETIC(not, 0, ~a)
ARITHMETIC(popc, 0, __builtin_popcountll(a))
ARITHMETIC(clz, 0, a ? __builtin_clzll(a) + T::bits - 64 : T::bits)
ARITHMETIC(rem, 0, b ? typename T::Wide(a) % b : a)

// A NaN loses against a number, unless the modifier says otherwise. -0 is below +0.
template <Modifiers M, bool LARGER>
auto extreme(auto a, auto b) {
    if (a != a || b != b)
        return (a != a) == HAS(_NaN) ? a : b;
    return (a == b ? bool(__builtin_signbit(double(a))) : a < b) == LARGER ? b : a;
}
ARITHMETIC(min, _ftz | _NaN, (extreme<M, false>(a, b)))
ARITHMETIC(max, _ftz | _NaN, (extreme<M, true>(a, b)))

INSTRUCTION(div, FLOATING | _approx | _full) {
    if constexpr (T::is_float)
        compute<M, T>(x, [](auto a, auto b, auto) { return a / b; });
    else
        compute<M, T>(x, [](auto a, auto b, auto) { return b ? typename T::Wide(a) / b : -1; });
}

// Integers: sums with a carry, and the halves of products.

template <Modifiers M, typename T, int SIGN, bool WITH_CARRY>
void sum(Lanes x, int lane, u64 a, u64 b) {
    const u64 mask = ~0ull >> (64 - T::bits);
    const __int128 total = (a & mask) + SIGN * (__int128(b & mask) + (WITH_CARRY ? x.registers[CARRY][lane] : 0));
    x(0, lane) = u64(total);
    if constexpr (HAS(_cc))
        x.registers[CARRY][lane] = total >> T::bits & 1;
}

template <Modifiers M, typename T>
u64 product(Lanes x, int lane) {
    static_assert(HAS(_lo | _hi | _wide));
    return u64(typename T::Wide(T::read(x(1, lane))) * T::read(x(2, lane)) >> (HAS(_hi) ? T::bits : 0));
}

INSTRUCTION(add, FLOATING | _cc) {
    if constexpr (HAS(_cc))
        x.each([&](int lane) { sum<M, T, 1, false>(x, lane, x(1, lane), x(2, lane)); });
    else
        compute<M, T>(x, [](auto a, auto b, auto) { return a + b; });
}
INSTRUCTION(sub, FLOATING | _cc) {
    if constexpr (HAS(_cc))
        x.each([&](int lane) { sum<M, T, -1, false>(x, lane, x(1, lane), x(2, lane)); });
    else
        compute<M, T>(x, [](auto a, auto b, auto) { return a - b; });
}
INSTRUCTION(addc, _cc) { x.each([&](int lane) { sum<M, T, 1, true>(x, lane, x(1, lane), x(2, lane)); }); }
INSTRUCTION(subc, _cc) { x.each([&](int lane) { sum<M, T, -1, true>(x, lane, x(1, lane), x(2, lane)); }); }
INSTRUCTION(mul, FLOATING | _lo | _hi | _wide) {
    if constexpr (T::is_float)
        compute<M, T>(x, [](auto a, auto b, auto) { return a * b; });
    else
        x.each([&](int lane) { x(0, lane) = product<M, T>(x, lane); });
}
INSTRUCTION(mad, _lo | _hi | _wide | _cc) {
    if constexpr (HAS(_cc))
        x.each([&](int lane) { sum<M, T, 1, false>(x, lane, product<M, T>(x, lane), x(3, lane)); });
    else
        x.each([&](int lane) { x(0, lane) = product<M, T>(x, lane) + x(3, lane); });
}
INSTRUCTION(madc, _lo | _hi | _cc) {
    x.each([&](int lane) { sum<M, T, 1, true>(x, lane, product<M, T>(x, lane), x(3, lane)); });
}

// Bits.

INSTRUCTION(shl, 0) {
    x.each([&](int lane) { x(0, lane) = u32(x(2, lane)) < T::bits ? x(1, lane) << u32(x(2, lane)) : 0; });
}
INSTRUCTION(shr, 0) {
    x.each([&](int lane) {
        const auto a = T::read(x(1, lane));
        x(0, lane) = u32(x(2, lane)) < T::bits ? a >> u32(x(2, lane)) : a < 0 ? -1 : 0;
    });
}
INSTRUCTION(shf, _l | _r | _wrap | _clamp) {
    compute<M, T>(x, [](u32 low, u32 high, u32 given) {
        const u32 by = HAS(_wrap) ? given % 32 : given < 32 ? given : 32;
        return (u64(high) << 32 | low) >> (HAS(_l) ? 32 - by : by);
    });
}
INSTRUCTION(prmt, 0) {
    compute<M, T>(x, [](u32 low, u32 high, u32 selectors) {
        u32 result = 0;
        for (int at = 0; at < 4; ++at, selectors >>= 4) {
            const u8 byte = (u64(high) << 32 | low) >> selectors % 8 * 8;
            result |= u32(selectors & 8 ? byte >> 7 ? 0xff : 0 : byte) << 8 * at;
        }
        return result;
    });
}
INSTRUCTION(brev, 0) {
    compute<M, T>(x, [](u64 a, u64, u64) {
        u64 result = 0;
        for (int bit = 0; bit < T::bits; ++bit)
            result = result << 1 | (a >> bit & 1);
        return result;
    });
}
INSTRUCTION(bfind, _shiftamt) {
    compute<M, T>(x, [](auto a, auto, auto) {
        const u64 digits = a < 0 ? ~a : a;
        const int highest = 63 - __builtin_clzll(digits | 1);
        return !digits ? -1 : HAS(_shiftamt) ? T::bits - 1 - highest : highest;
    });
}
INSTRUCTION(bfe, 0) {
    compute<M, T>(x, [](u64 a, u8 start, u8 length) {
        const int last = start + length > T::bits ? T::bits - 1 : start + length - 1;
        const u64 sign = T::is_signed && length ? a >> last & 1 : 0;
        u64 result = 0;
        for (int bit = 0; bit < T::bits; ++bit)
            result |= (bit < length && start + bit < T::bits ? a >> (start + bit) & 1 : sign) << bit;
        return result;
    });
}
INSTRUCTION(bfi, 0) {
    x.each([&](int lane) {
        const u8 start = x(3, lane), length = x(4, lane);
        u64 result = x(2, lane);
        for (int bit = 0; bit < length && start + bit < T::bits; ++bit)
            result = (result & ~(1ull << (start + bit))) | (x(1, lane) >> bit & 1) << (start + bit);
        x(0, lane) = result;
    });
}

// Comparisons. Those that end in u also hold if a value is NaN.

constexpr Modifiers BELOW = _lt | _le | _ne | _lo | _ls | _ltu | _leu | _neu | _num;
constexpr Modifiers EQUAL = _eq | _le | _ge | _ls | _hs | _equ | _leu | _geu | _num;
constexpr Modifiers ABOVE = _gt | _ge | _ne | _hi | _hs | _gtu | _geu | _neu | _num;
constexpr Modifiers UNORDERED = _equ | _neu | _ltu | _leu | _gtu | _geu | _nan;
constexpr Modifiers COMPARING = BELOW | EQUAL | ABOVE | UNORDERED | _ftz | _and | _or | _xor;

template <Modifiers M, typename T>
bool holds(u64 first, u64 second) {
    static_assert(T::count == 1);
    const auto a = read<M, T>(first), b = read<M, T>(second);
    return (HAS(BELOW) & (a < b)) | (HAS(EQUAL) & (a == b)) | (HAS(ABOVE) & (a > b)) |
           (HAS(UNORDERED) & ((a != a) | (b != b)));
}

template <Modifiers M>
bool combined(bool found, u64 predicate) {
    const bool other = predicate & 1;
    return HAS(_and) ? found & other : HAS(_or) ? found | other : HAS(_xor) ? found ^ other : found;
}

INSTRUCTION(setp, COMPARING) {  // p|q, a, b, c
    x.each([&](int lane) {
        const bool found = holds<M, T>(x(2, lane), x(3, lane));
        const u64 other = x(4, lane);
        x(0, lane) = combined<M>(found, other);
        x(1, lane) = combined<M>(!found, other);
    });
}
INSTRUCTION(set, COMPARING) {
    const u64 truth = T::write(typename T::Value(T::is_float ? 1 : -1));
    x.each([&](int lane) { x(0, lane) = combined<M>(holds<M, S>(x(1, lane), x(2, lane)), x(3, lane)) ? truth : 0; });
}
INSTRUCTION(selp, 0) { x.each([&](int lane) { x(0, lane) = x(3, lane) & 1 ? x(1, lane) : x(2, lane); }); }

// Moves and conversions. kernel.py names a `mov` to or from a vector `unpack` or `pack`.

template <Modifiers M>
constexpr int LENGTH = HAS(_v4 | _x4) ? 4 : HAS(_v2 | _x2) ? 2 : 1;

INSTRUCTION(mov, 0) { x.each([&](int lane) { x(0, lane) = x(1, lane); }); }
INSTRUCTION(pack, VECTORS) {
    constexpr int bits = T::bits / LENGTH<M>;
    x.each([&](int lane) {
        u64 whole = 0;
        for (int part = 0; part < LENGTH<M>; ++part)
            whole |= (x(1 + part, lane) & ((1ull << bits) - 1)) << part * bits;
        x(0, lane) = whole;
    });
}
INSTRUCTION(unpack, VECTORS) {
    x.each([&](int lane) {
        const u64 whole = x(LENGTH<M>, lane);
        for (int part = 0; part < LENGTH<M>; ++part)
            x(part, lane) = whole >> part * (T::bits / LENGTH<M>);
    });
}

template <Modifiers M, typename T, typename S>
u64 converted(u64 stored) {
    auto a = read<M, S>(stored);
    if constexpr (HAS(_rni | _rzi | _rmi | _rpi))
        a = HAS(_rni) ? MATH(rint, a) : HAS(_rzi) ? MATH(trunc, a) : HAS(_rmi) ? MATH(floor, a) : MATH(ceil, a);
    if constexpr (S::is_float && !T::is_float) {  // clamped to the range of the integer
        const __int128 least = T::is_signed ? -(__int128(1) << (T::bits - 1)) : 0;
        const __int128 most = least + (__int128(1) << T::bits) - 1;
        if (a != a)
            return T::write(S::bits == 64 || T::bits == 64 ? 1ull << (T::bits - 1) : 0);
        return T::write(a <= double(least) ? least : a >= double(most) ? most : typename T::Value(a));
    } else if constexpr (S::is_float) {
        return write<M, T>(a);
    } else {
        return write<M, T>(typename T::Value(a));
    }
}
INSTRUCTION(cvt, FLOATING | _rni | _rzi | _rmi | _rpi) {
    Rounding<M> rounding;
    x.each([&](int lane) {
        const u64 first = converted<M, T, S>(x(1, lane));
        x(0, lane) = T::count == 1 ? first : first << 16 | converted<M, T, S>(x(2, lane));
    });
}

// Memory. An address is two operands: a base and an offset. Only those of shared memory differ from generic ones.

INSTRUCTION(cvta, SPACES | _to) {
    const u64 window = !HAS(_shared) ? 0 : HAS(_to) ? -SHARED_WINDOW : SHARED_WINDOW;
    x.each([&](int lane) { x(0, lane) = x(1, lane) + window; });
}

template <Modifiers M>
bool find(Lanes x, int operand, u32 size, Access access, u64 (&addresses)[WARP]) {
    for (int lane = 0; lane < WARP; ++lane) {
        const u64 address = x(operand, lane) + x(operand + 1, lane);
        addresses[lane] = HAS(_shared) ? SHARED_WINDOW + u32(address) : address;
    }
    return resolve(addresses, x.active, size, access);
}

template <typename T>
u64 load(u64 address) {
    u64 stored = 0;
    __builtin_memcpy(&stored, (const void *)address, T::bits / 8);
    if constexpr (T::is_signed)
        return T::write(T::read(stored));
    return stored;
}

template <typename T>
void store(u64 address, u64 stored) {
    __builtin_memcpy((void *)address, &stored, T::bits / 8);
}

INSTRUCTION(ld, SPACES | VECTORS) {
    u64 at[WARP];
    if (find<M>(x, LENGTH<M>, LENGTH<M> * T::bits / 8, Access::read, at))
        for (int part = 0; part < LENGTH<M>; ++part)
            x.each([&](int lane) { x(part, lane) = load<T>(at[lane] + part * T::bits / 8); });
}
INSTRUCTION(st, SPACES | VECTORS) {
    u64 at[WARP];
    if (find<M>(x, 0, LENGTH<M> * T::bits / 8, Access::write, at))
        for (int part = 0; part < LENGTH<M>; ++part)
            for (u32 rest = x.active; rest; rest &= rest - 1) {
                const int lane = __builtin_ctz(rest);
                const u64 address = at[lane] + part * T::bits / 8;
                if (!(repeating >> lane & 1))
                    store<T>(address, x(2 + part, lane));
                else if (__builtin_memcmp((const void *)address, &x(2 + part, lane), T::bits / 8))
                    fail(Fault::global_race, lane, address - (u64)x.launch->bytes + x.launch->start);
            }
}
INSTRUCTION(atom, SPACES | _add | _min | _max | _and | _or | _xor | _exch | _cas) {  // `red` is the same, to no result
    static_assert(T::count == 1);
    u64 at[WARP];
    for (u32 rest = find<M>(x, 1, T::bits / 8, Access::atomic, at) ? x.active : 0; rest; rest &= rest - 1) {
        const int lane = __builtin_ctz(rest);
        const u64 old = load<T>(at[lane]), given = x(3, lane);
        const typename T::Value a = T::read(old), b = T::read(given);
        store<T>(at[lane], HAS(_add)    ? write<_ftz, T>(a + b)
                           : HAS(_min)  ? (a < b ? old : given)
                           : HAS(_max)  ? (a > b ? old : given)
                           : HAS(_and)  ? old & given
                           : HAS(_or)   ? old | given
                           : HAS(_xor)  ? old ^ given
                           : HAS(_exch) ? given
                                        : (a == b ? x(4, lane) : old));
        x(0, lane) = old;
    }
}

// Instructions of whole warps.

INSTRUCTION(activemask, 0) { x.each([&](int lane) { x(0, lane) = x.active; }); }
INSTRUCTION(vote, _sync | _ballot | _any | _all) {  // d, a, members
    u32 votes = 0;
    for (int lane = 0; lane < WARP; ++lane)
        votes |= u32(x(1, lane) & 1) << lane;
    x.each([&](int lane) {
        const u32 members = x(2, lane) & x.active, ayes = votes & members;
        x(0, lane) = HAS(_ballot) ? ayes : HAS(_any) ? ayes != 0 : ayes == members;
    });
}
INSTRUCTION(shfl, _sync | _up | _down | _bfly | _idx) {  // d|p, a, b, c, members
    u64 offered[WARP];
    for (int lane = 0; lane < WARP; ++lane)
        offered[lane] = x.active >> lane & 1 ? x(2, lane) : ~0ull;  // undefined: NaN shows
    x.each([&](int lane) {
        const int b = x(3, lane) % WARP, clamp = x(4, lane) % WARP, segment = (x(4, lane) >> 8) % WARP;
        const int first = lane & segment, bound = first | (clamp & ~segment);
        const int source = HAS(_up) ? lane - b : HAS(_down) ? lane + b : HAS(_bfly) ? lane ^ b : first | (b & ~segment);
        const bool is_inside = HAS(_up) ? source >= bound : source <= bound;
        x(0, lane) = offered[is_inside ? source : lane];
        x(1, lane) = is_inside;
    });
}

// Lanes 8 i to 8 i + 7 name the rows of matrix i, of 8 x 8 numbers. Register i of a lane gets two neighbours in row
// lane / 4 of that matrix, or of its transpose. CUTLASS's Copy_Traits<SM75_U32x4_LDSM_N> and _U16x8_LDSM_T agree.
INSTRUCTION(ldmatrix, _sync | _aligned | _m8n8 | _x1 | _x2 | _x4 | _trans | _shared) {
    u64 rows[WARP];
    Lanes naming = x;
    naming.active = ALL_LANES >> (WARP - 8 * LENGTH<M>);
    if (find<M>(naming, LENGTH<M>, 16, Access::read, rows))
        for (int matrix = 0; matrix < LENGTH<M>; ++matrix) {
            const auto number = [&](int row, int column) {
                const int stored_row = HAS(_trans) ? column : row, stored_column = HAS(_trans) ? row : column;
                return load<type_b16>(rows[8 * matrix + stored_row] + 2 * stored_column);
            };
            for (int lane = 0; lane < WARP; ++lane)
                x(matrix, lane) = number(lane / 4, lane % 4 * 2) | number(lane / 4, lane % 4 * 2 + 1) << 16;
        }
}

// d (16 x 8) = a (16 x 16) b (16 x 8) + c, by "Matrix Fragments for mma.m16n8k16 with floating point type": element i
// of a lane's fragment is at the row and column below. CUTLASS's MMA_Traits<SM80_16x8x16_F32F16F16F32_TN> agree.
INSTRUCTION(mma, _sync | _aligned | _m16n8k16 | _row | _col) {
    static_assert(HAS(_m16n8k16) && HAS(_row) && HAS(_col) && __is_same(T, type_f32) && S::bits == 16);
    constexpr int D = 0, A = 4, B = 8, C = 10;  // the first operand of each
    float a[16][16], b[16][8], d[16][8] = {};
    for (int lane = 0; lane < WARP; ++lane) {
        const int group = lane >> 2, thread = lane % 4;
        for (int i = 0; i < 8; ++i) {
            const int row = i < 2 || (4 <= i && i < 6) ? group : group + 8;
            a[row][thread * 2 + (i & 1) + (i < 4 ? 0 : 8)] = S::read(x(A + i / 2, lane) >> i % 2 * 16);
        }
        for (int i = 0; i < 4; ++i)
            b[thread * 2 + (i & 1) + (i < 2 ? 0 : 8)][group] = S::read(x(B + i / 2, lane) >> i % 2 * 16);
    }
    for (int row = 0; row < 16; ++row)
        for (int inner = 0; inner < 16; ++inner)
            for (int column = 0; column < 8; ++column)
                d[row][column] += a[row][inner] * b[inner][column];
    for (int lane = 0; lane < WARP; ++lane)
        for (int i = 0; i < 4; ++i) {
            const float added = d[(lane >> 2) + (i < 2 ? 0 : 8)][lane % 4 * 2 + (i & 1)];
            x(D + i, lane) = T::write(T::read(x(C + i, lane)) + added);
        }
    ++x.launch->products;
}
