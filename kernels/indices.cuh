// A kernel cannot raise an error. It notes an index that is out of range in a record, which the host reads later
// (mpitrain/ops/indices.py).

#pragma once

// The record is {taken, site, index, size}, all 0 at first. The site says who asks. The first bad index stays.
__device__ inline void note_bad_index(long long *record, int site, long long index, long long size) {
    if (atomicExch((unsigned long long *)record, 1ull) == 0) {
        record[1] = site;
        record[2] = index;
        record[3] = size;
    }
}
