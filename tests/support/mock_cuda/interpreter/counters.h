// What a warp's access costs the memory, in the units of Nsight Compute: sectors of 32 bytes in global memory, and
// wavefronts in shared memory. "Ideal" is what the same bytes would cost if they lay side by side.
#pragma once

#include "machine.h"

constexpr u64 SECTOR = 32, LINE = 128, BANK = 4, BANKS = 32;

// The different pieces of `unit` bytes in which the addresses of some lanes lie.
struct Pieces {
    u64 numbers[WARP], count = 0;

    Pieces(const u64 *addresses, u32 lanes, u64 unit) {
        u64 largest = 0;
        for (const int shift = __builtin_ctzll(unit); lanes; lanes &= lanes - 1) {
            const u64 number = addresses[__builtin_ctz(lanes)] >> shift;
            if (number > largest || !has(number))
                numbers[count++] = number;
            largest = number > largest ? number : largest;
        }
    }

    bool has(u64 number) const {
        for (u64 at = count; at--;)
            if (numbers[at] == number)
                return true;
        return false;
    }
};

inline void count_global(Launch &launch, const u64 *addresses, u32 lanes, u32 size) {
    ++launch.requests;
    launch.widths += size;
    launch.lines += Pieces(addresses, lanes, LINE).count;
    launch.sectors += Pieces(addresses, lanes, SECTOR).count;
    launch.ideal_sectors += (Pieces(addresses, lanes, size).count * size + SECTOR - 1) / SECTOR;
}

// The banks serve 128 bytes at once, so wide accesses go by halves or quarters of a warp. Each of these takes as many
// wavefronts as it wants different words of one bank.
inline void count_shared(Launch &launch, const u64 *addresses, u32 lanes, u32 size) {
    const u64 word = size < BANK ? BANK : size, together = BANK * BANKS / word;
    for (u32 first = 0; first < WARP; first += together) {
        const Pieces words(addresses, lanes & (ALL_LANES >> (WARP - together) << first), word);
        u64 wanted[BANKS] = {}, most = 0;
        for (u64 at = 0; at < words.count; ++at)
            if (++wanted[words.numbers[at] % together] > most)
                ++most;
        launch.wavefronts += most;
        launch.ideal_wavefronts += most > 0;
    }
}
