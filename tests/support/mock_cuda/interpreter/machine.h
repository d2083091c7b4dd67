// The state that the scheduler (machine.cpp) and the instructions (instructions.h) share.
#pragma once

using u8 = unsigned char;
using u16 = unsigned short;
using u32 = unsigned int;
using u64 = unsigned long long;

constexpr int WARP = 32;
constexpr u32 ALL_LANES = ~0u;
using Register = u64[WARP];  // its value in each lane of a warp

// Generic addresses: those of the GPU's memory, and three windows above them. kernel.py has the same numbers.
constexpr u64 SHARED_WINDOW = 1ull << 48, LOCAL_WINDOW = 2ull << 48, CONSTANT_WINDOW = 3ull << 48;

enum class Fault : u64 { none, misaligned, outside, shared_race, global_race, stuck, trap };
enum class Access { read, write, atomic };

// One launch. `Launch` in kernel.py has the same fields.
struct Launch {
    u64 grid[3], block[3];
    u64 start, size;  // of the GPU's addresses
    u8 *bytes;        // what is stored there
    u8 *usable;       // for each address, whether it belongs to an array
    u8 *constants;    // the kernel's arguments, then its tables
    u64 constant_size, shared_size, local_size;
    u64 may_repeat;              // whether threads may race to write the same value into global memory
    u64 instructions, products;  // counted: instructions of warps, and mma among them
    Fault fault;
    u64 address, thread, step;  // of the fault
};

// What one instruction works on: the active lanes of a warp, and its operands in the order of the PTX text.
struct Lanes {
    Register *registers;
    const int *operands;
    u32 active;
    Launch *launch;

    u64 &operator()(int operand, int lane) const { return registers[operands[operand]][lane]; }

    template <typename Work>
    void each(Work work) const {
        if (active == ALL_LANES) {
#pragma GCC ivdep
            for (int lane = 0; lane < WARP; ++lane)
                work(lane);
        } else {
            for (u32 rest = active; rest; rest &= rest - 1)
                work(__builtin_ctz(rest));
        }
    }
};

// Check generic addresses of `size` bytes for some lanes, and replace them by the host's. Return false after a fault.
extern "C" bool resolve(u64 *addresses, u32 lanes, u32 size, Access access);

// The lanes of the last `resolve` whose write is a race unless it changes nothing; see `may_repeat`.
extern u32 repeating;
bool fail(Fault fault, int lane, u64 address = 0);

// The first registers of every kernel.
enum { TID = 0, NTID = 3, CTAID = 6, NCTAID = 9, LANEID = 12, CARRY = 13 };
