// Runs a kernel: one block after the other, and in a block each warp up to its next barrier.
//
// Each lane has its own place in the program. The lanes that are furthest behind go first, so lanes that took different
// branches meet again. Blocks run last to first, and shared memory starts as NaN: a kernel may rely on neither.
//
// Two threads race if they use one byte, with no barrier between them, unless both read or both are atomic. No barrier
// separates two blocks. That is checked in shared and in global memory, so a race is found whichever thread wins it.

#include "machine.h"

#include <array>
#include <string.h>
#include <unordered_map>

enum class Kind : int { plain, collective, branch, block_barrier, warp_barrier, exit, trap };

// One instruction. `STEP` in kernel.py has the same fields.
struct Step {
    void (*run)(Lanes);
    Kind kind;
    int guard, negated;  // the register of its predicate, or -1
    int target;          // of a branch; for collectives and warp barriers, the register with the mask of members
    int operands[16];
};

struct Warp {
    u32 alive, at_barrier, gathering;  // `gathering` lanes wait for the other members of a collective
    int places[WARP];
    long long last_barrier;
};

// Who last used a byte, and when. Time counts barriers, and is 0 for never. `thread` and `warp` may be SEVERAL.
struct Use {
    long long time : 44, thread : 12, warp : 8;
};

using Uses = std::array<Use, 3>;  // of one byte, by `Access`

constexpr u64 PAGE = 256;  // bytes of global memory; no aligned access crosses two
constexpr int SEVERAL = -1, MOST_SHARED = 228 << 10, MOST_LOCAL = 16 << 10, MOST_THREADS = 1024, NOWHERE = 1 << 30;

u32 repeating;
static Launch *launch;
static Warp warps[MOST_THREADS / WARP];
static int warp;  // the one that runs
static long long now, last_barrier, block_start;
alignas(16) static u8 shared[MOST_SHARED], local[MOST_THREADS][MOST_LOCAL];
static Uses uses_of_shared[MOST_SHARED];                                // in this block
static std::unordered_map<u64, std::array<Uses, PAGE>> uses_of_global;  // in this launch, by page

static int lowest(u32 lanes) { return __builtin_ctz(lanes); }

bool fail(Fault fault, int lane, u64 address) {
    launch->fault = fault;
    launch->thread = warp * WARP + lane;
    launch->address = address;
    return false;
}

static bool is_of_earlier_block(const Use &use) { return use.time && use.time < block_start; }

// Return whether no barrier separates an earlier use of a byte from this thread.
static bool is_concurrent(const Use &use, int thread) {
    if (use.time < last_barrier)
        return is_of_earlier_block(use);
    return use.thread != thread && (use.warp != warp || use.time >= warps[warp].last_barrier);
}

// Note an access to `size` bytes. Return false if it races with an earlier one.
static bool note_use(Uses *bytes, u32 size, int thread, Access access) {
    for (Uses *uses = bytes; uses < bytes + size; ++uses) {
        for (const Access earlier : {Access::read, Access::write, Access::atomic})
            if ((earlier != access || access == Access::write) && is_concurrent((*uses)[int(earlier)], thread))
                return false;
        Use &last = (*uses)[int(access)];
        if (!is_concurrent(last, thread))
            last = {now, thread, warp};
        else if (!is_of_earlier_block(last))  // which stays concurrent after any barrier
            last = {now, SEVERAL, last.warp == warp ? warp : SEVERAL};
    }
    return true;
}

static bool is_within(u64 offset, u32 size, u64 length) { return offset < length && size <= length - offset; }

extern "C" bool resolve(u64 *addresses, u32 lanes, u32 size, Access access) {
    for (repeating = 0; lanes; lanes &= lanes - 1) {
        const int lane = lowest(lanes), thread = warp * WARP + lane;
        const u64 address = addresses[lane], global = address - launch->start;
        u8 *found;
        if (address & (size - 1))
            return fail(Fault::misaligned, lane, address);
        if (is_within(global, size, launch->size) && launch->usable[global] && launch->usable[global + size - 1]) {
            found = launch->bytes + global;
            Uses *uses = &uses_of_global[global / PAGE][global % PAGE];
            if (launch->may_repeat && access == Access::write && is_concurrent((*uses)[int(access)], thread))
                repeating |= 1u << lane;
            else if (!note_use(uses, size, thread, access))
                return fail(Fault::global_race, lane, address);
        } else if (is_within(address - SHARED_WINDOW, size, launch->shared_size)) {
            found = shared + (address - SHARED_WINDOW);
            if (!note_use(&uses_of_shared[address - SHARED_WINDOW], size, thread, access))
                return fail(Fault::shared_race, lane, address - SHARED_WINDOW);
        } else if (is_within(address - LOCAL_WINDOW, size, launch->local_size)) {
            found = local[thread] + (address - LOCAL_WINDOW);
        } else if (is_within(address - CONSTANT_WINDOW, size, launch->constant_size) && access == Access::read) {
            found = launch->constants + (address - CONSTANT_WINDOW);
        } else {
            return fail(Fault::outside, lane, address);
        }
        addresses[lane] = (u64)found;
    }
    return true;
}

static void move(u32 lanes, int place) {
    for (; lanes; lanes &= lanes - 1)
        warps[warp].places[lowest(lanes)] = place;
}

static u32 guarded(const Step &step, const Register *registers, u32 lanes) {
    if (step.guard < 0)
        return lanes;
    u32 holds = 0;
    for (int lane = 0; lane < WARP; ++lane)
        holds |= u32(registers[step.guard][lane] & 1) << lane;
    return lanes & (step.negated ? ~holds : holds);
}

// Run some `lanes` from the step `at`, until they part, wait, end, or reach other lanes at the step `others`.
static void run_together(const Step *steps, Register *registers, u32 lanes, int at, int others) {
    Warp &self = warps[warp];
    while (at < others && launch->fault == Fault::none) {
        const Step &step = steps[launch->step = at++];
        const u32 active = guarded(step, registers, lanes);
        ++launch->instructions;
        if (!active)
            continue;
        switch (step.kind) {
        case Kind::collective:
        case Kind::warp_barrier:
            if (registers[step.target][lowest(active)] & self.alive & ~active) {
                self.gathering |= lanes;
                return move(lanes, at - 1);
            }
            if (step.kind == Kind::warp_barrier) {
                self.last_barrier = ++now;
                break;
            }
            [[fallthrough]];
        case Kind::plain:
            step.run({registers, step.operands, active, launch});
            break;
        case Kind::branch:
            if (active != lanes) {
                move(lanes, at);
                return move(active, step.target);
            }
            at = step.target;
            if (self.gathering)
                return move(lanes, at);
            break;
        case Kind::block_barrier:
            self.at_barrier |= active;
            return move(lanes, at);
        case Kind::exit:
            self.alive &= ~active;
            self.gathering = 0;  // they need not wait for these any more
            return move(lanes, at);
        case Kind::trap:
            fail(Fault::trap, lowest(active));
        }
    }
    move(lanes, at);
}

// Run the current warp until all its lanes have ended or reached a barrier.
static void run_warp(const Step *steps, Register *registers) {
    Warp &self = warps[warp];
    self.at_barrier = 0;
    while (const u32 ready = self.alive & ~self.at_barrier & ~self.gathering) {
        int first = NOWHERE, second = NOWHERE;
        u32 lanes = 0;
        for (u32 rest = ready; rest; rest &= rest - 1)
            if (self.places[lowest(rest)] < first)
                first = self.places[lowest(rest)];
        for (u32 rest = ready | self.gathering; rest; rest &= rest - 1) {
            const int place = self.places[lowest(rest)];
            if (place == first)
                lanes |= 1u << lowest(rest);
            else if (place > first && place < second)
                second = place;
        }
        self.gathering &= ~lanes;
        run_together(steps, registers, lanes, first, second);
        if (launch->fault != Fault::none)
            return;
    }
    if (self.gathering) {
        launch->step = self.places[lowest(self.gathering)];
        fail(Fault::stuck, lowest(self.gathering));
    }
}

// Write a position in a grid or block of this `shape` into three registers of a lane.
static void set_position(Register *xyz, int lane, u64 number, const u64 *shape) {
    for (int axis = 0; axis < 3; number /= shape[axis++])
        xyz[axis][lane] = number % shape[axis];
}

// Run a kernel whose registers start with these `values`. `file` has space for those of all warps.
extern "C" void run(Launch *given, const Step *steps, Register *file, const u64 *values, u64 count) {
    launch = given;
    uses_of_global.clear();
    const int threads = launch->block[0] * launch->block[1] * launch->block[2], used = (threads + WARP - 1) / WARP;
    for (warp = 0; warp < used; ++warp) {
        Register *registers = file + warp * count;
        for (u64 number = 0; number < count; ++number)
            for (u64 &value : registers[number])
                value = values[number];
        for (int lane = 0; lane < WARP; ++lane) {
            set_position(registers + TID, lane, warp * WARP + lane, launch->block);
            registers[LANEID][lane] = lane;
            for (int axis = 0; axis < 3; ++axis) {
                registers[NTID + axis][lane] = launch->block[axis];
                registers[NCTAID + axis][lane] = launch->grid[axis];
            }
        }
    }
    for (u64 block = launch->grid[0] * launch->grid[1] * launch->grid[2]; block--;) {
        block_start = ++now;
        memset(shared, 0xff, launch->shared_size);
        memset(uses_of_shared, 0, launch->shared_size * sizeof(Uses));
        for (warp = 0; warp < used; ++warp) {
            const int lanes = threads - warp * WARP;
            warps[warp] = {lanes >= WARP ? ALL_LANES : (1u << lanes) - 1};
            for (int lane = 0; lane < WARP; ++lane)
                set_position(file + warp * count + CTAID, lane, block, launch->grid);
        }
        for (u32 alive = ALL_LANES; alive;) {
            last_barrier = ++now;
            for (alive = 0, warp = 0; warp < used; alive |= warps[warp++].alive) {
                run_warp(steps, file + warp * count);
                if (launch->fault != Fault::none)
                    return;
            }
        }
    }
}
