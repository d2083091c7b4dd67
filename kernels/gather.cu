// Rows of a matrix in another order: out[r] = x[indices[r]], or zeros where the index is negative. Only bytes are moved,
// in units of 16 where rows lie on such boundaries, else of 2. It is launched by mpitrain/ops/gather.py.

#include "entry.cuh"
#include "group.cuh"

template <typename Unit>
__device__ void gather(const Unit *x, const int *indices, Unit *out, long long rows, int units) {
    const int unit = blockIdx.x * blockDim.x + threadIdx.x;
    if (unit >= units)
        return;
    for (long long row = blockIdx.y * blockDim.y + threadIdx.y; row < rows; row += gridDim.y * blockDim.y) {
        const long long from = indices[row];
        Unit found = {};
        if (from >= 0)
            found = x[from * units + unit];
        out[row * units + unit] = found;
    }
}

ENTRY(gather_16)(const void *x, const int *indices, void *out, long long rows, int units) {
    gather((const Group<int, 4> *)x, indices, (Group<int, 4> *)out, rows, units);
}

ENTRY(gather_2)(const void *x, const int *indices, void *out, long long rows, int units) {
    gather((const short *)x, indices, (short *)out, rows, units);
}
