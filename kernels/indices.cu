// Copies indices, and notes one that is not from `lowest` to `size` - 1. The copy has 0 in its place.
//
// The NumPy twin is mpitrain/ops/indices.py.

#include "entry.cuh"
#include "indices.cuh"

ENTRY(check_indices)(const long long *ids, long long *checked, long long count, long long lowest, long long size,
                     long long *record, int site) {
    const long long threads = gridDim.x * (long long)blockDim.x;
    for (long long i = blockIdx.x * (long long)blockDim.x + threadIdx.x; i < count; i += threads) {
        const long long id = ids[i];
        const bool inside = id >= lowest && id < size;
        if (!inside)
            note_bad_index(record, site, id, size);
        checked[i] = inside ? id : 0;
    }
}
