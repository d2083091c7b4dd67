// Runs only some blocks of a launch that is too large to interpret, and notes what an estimate of its time needs.
// Nothing has computed the arrays of such a launch, so those of floats read as noise.
#pragma once

#include "counters.h"

#include <algorithm>
#include <unordered_set>
#include <vector>

constexpr u64 NOISE_BYTES = 1 << 20;

// An array that the kernel is given. `ARRAY` in kernel.py has the same fields.
struct Array {
    u64 start, size;
    u8 *noise;       // null unless it holds floats
    u64 sectors[2];  // the different ones that the blocks have read, and written
};

// `Sample` in kernel.py has the same fields.
struct Sample {
    const u64 *blocks;
    u64 count;
    Array *arrays;  // the last one is all of the memory
    u64 miss;       // the cycles of a load that the first-level cache cannot serve
    u64 cycles;     // counted: the sum of the blocks' times, each as if it ran alone
    u64 passed_on;  // counted: the sectors that go to the second-level cache
};

// What an instruction costs a warp. Its first `results` operands are those that it writes.
struct Cost {
    int results, issue, latency;
};

// The time of a warp that runs alone. An instruction starts when its operands are ready, since ptxas reorders freely
// between two branches. But it moves no load before a store.
struct Clock {
    std::vector<u64> ready;  // by register
    u64 branched = 0, issued = 0, last_start = 0, last_store = 0;
    bool loads = false, stores = false, misses = false;  // of the current instruction, in global memory

    void run(const Cost &cost, const int (&operands)[16], int guard, u64 miss) {
        u64 start = std::max({branched, guard < 0 ? 0 : ready[guard], loads ? last_store : 0});
        for (int at = cost.results; at < 16; ++at)
            start = std::max(start, ready[operands[at]]);
        for (int at = 0; at < cost.results; ++at)
            ready[operands[at]] = start + (misses ? miss : cost.latency);
        last_store = stores ? std::max(last_store, start) : last_store;
        last_start = cost.issue ? std::max(last_start, start) : last_start;
        issued += cost.issue;
        loads = stores = misses = false;
    }

    // Let all that has started come before all that follows, and return that time.
    u64 branch() { return branched = issued = last_start = std::max(issued, last_start); }
};

inline Array &array_at(Sample &sample, u64 address) {
    Array *array = sample.arrays;
    while (address - array->start >= array->size)
        ++array;
    return *array;
}

// The sectors that the blocks have touched. The first-level cache is taken to keep all that they read.
struct Cache {
    std::unordered_set<u64> sectors[2];

    void access(Sample &sample, Clock &clock, const u64 *addresses, u32 lanes, Access access) {
        const bool writes = access != Access::read;
        const Pieces touched(addresses, lanes, SECTOR);
        Array &array = array_at(sample, addresses[__builtin_ctz(lanes)]);
        for (u64 at = 0; at < touched.count; ++at) {
            const bool is_new = sectors[writes].insert(touched.numbers[at]).second;
            array.sectors[writes] += is_new;
            sample.passed_on += is_new || writes;
            clock.misses |= is_new;
        }
        (access == Access::write ? clock.stores : clock.loads) = true;
    }
};
