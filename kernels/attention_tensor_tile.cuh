// Tiles of rows of a half type in shared memory, and their products on tensor cores, a warp at a time.
//
// A result is an array [tile][n]: number n of the 16 x 8 matrix `tile` (tensor_core.cuh says which lane holds which).
//
// Shared memory serves 128 bytes at once if they are in different banks. Rows are padded by 16 bytes, so that they are an
// odd multiple of 16 bytes apart: the eight rows of a matrix then cover all banks once.

#include "attention_shape.cuh"
#include "numbers.cuh"
#include "tensor_core.cuh"

constexpr int WARPS = 4, OWN = 16, LANES = 32, STREAMED = 32;
constexpr int OWNED = WARPS * OWN, THREADS = WARPS * LANES;

__device__ __forceinline__ int lane() { return threadIdx.x % LANES; }
__device__ __forceinline__ int group() { return threadIdx.x % LANES / 4; }
__device__ __forceinline__ int pair() { return threadIdx.x % 4 * 2; }
__device__ __forceinline__ int first_of_warp() { return threadIdx.x / LANES * OWN; }

// Call `visit(tile, n)` for each number that this thread holds of a result with so many columns.
template <int COLUMNS, typename Visit>
__device__ __forceinline__ void each(Visit visit) {
#pragma unroll
    for (int i = 0; i < COLUMNS / 2; ++i)
        visit(i / 4, i % 4);
}

template <typename T, int WIDTH, int ROWS>
struct Tile {
    static constexpr int ROW = WIDTH + 8;
    static constexpr int PACKS = WIDTH / 8, AT_ONCE = THREADS / PACKS;  // packs of a row; rows that a block copies at once
    T *numbers;

    __device__ T *at(int row, int column) const { return numbers + row * ROW + column; }
    __device__ T *end() const { return at(ROWS, 0); }

    // Return the place of the first pack that this thread copies. Eight neighbouring threads cover all banks once: with
    // a part of one row, or with two rows of 64 bytes that are four apart.
    static __device__ int pack_column() { return threadIdx.x % PACKS * 8; }
    static __device__ int pack_row() {
        const unsigned int row = threadIdx.x / PACKS;
        return PACKS >= 8 ? row : row / 8 * 8 + row % 2 * 4 + row % 8 / 2;
    }

    // Write the rows to rows first, first + 1, ... of a head, as far as it has them. By the whole block.
    __device__ void save(Rows<T> head, int first) const {
        if (head.in_packs()) {
#pragma unroll 1
            for (int row = pack_row(); row < ROWS && head.has(first + row, pack_column()); row += AT_ONCE)
                *(uint4 *)head.at(first + row, pack_column()) = *(const uint4 *)at(row, pack_column());
        } else {
#pragma unroll 1
            for (unsigned int i = threadIdx.x; i < ROWS * WIDTH; i += THREADS)
                if (head.has(first + i / WIDTH, i % WIDTH))
                    *head.at(first + i / WIDTH, i % WIDTH) = *at(i / WIDTH, i % WIDTH);
        }
    }

    // Read the 16 x 16 numbers from (row, column) on as four matrices: upper left, lower left, upper right, lower right.
    template <bool TRANSPOSED = false>
    __device__ void square(unsigned int (&words)[4], int row, int column) const {
        load_matrices<TRANSPOSED>(words, at(threadIdx.x % 16, threadIdx.x / 16 % 2 * 8) + (row * ROW + column));
    }
};

// Read rows first, first + 1, ... of N heads of one shape into `tile` and the tiles behind it, with zeros where there are
// none. By the whole block, between barriers. All reads start before the first write waits for one of them.
template <int N, typename T, int WIDTH, int ROWS>
__device__ void load(Tile<T, WIDTH, ROWS> tile, const Rows<const T> (&heads)[N], int first) {
    constexpr int AT_ONCE = Tile<T, WIDTH, ROWS>::AT_ONCE, TURNS = ROWS / AT_ONCE;
    bool in_packs = true;
#pragma unroll
    for (int h = 0; h < N; ++h)
        in_packs &= heads[h].in_packs();
    if (!in_packs) {
#pragma unroll 1
        for (unsigned int i = threadIdx.x; i < ROWS * WIDTH; i += THREADS) {
            const int row = i / WIDTH, column = i % WIDTH;
            const bool there = heads[0].has(first + row, column);
#pragma unroll
            for (int h = 0; h < N; ++h)
                *tile.at(h * ROWS + row, column) = there ? *heads[h].at(first + row, column) : narrow<T>(0.0f);
        }
        return;
    }
    const int row = tile.pack_row(), column = tile.pack_column();
    const auto copy = [&](auto is_there) {
        uint4 packs[N][TURNS] = {};
#pragma unroll
        for (int h = 0; h < N; ++h) {
            const T *from = heads[h].at(first + row, column);
#pragma unroll
            for (int i = 0; i < TURNS; ++i, from += AT_ONCE * heads[h].stride)
                if (is_there(i))
                    packs[h][i] = *(const uint4 *)from;
        }
#pragma unroll
        for (int i = 0; i < N * TURNS; ++i)
            *(uint4 *)(tile.at(row, column) + i * AT_ONCE * tile.ROW) = packs[i / TURNS][i % TURNS];
    };
    if (heads[0].has(first + ROWS - 1, WIDTH - 1))
        copy([](int) { return true; });
    else
        copy([&](int i) { return heads[0].has(first + row + i * AT_ONCE, column); });
}

// products += the owned rows of this warp times all streamed rows.
template <typename T, int WIDTH, int ROWS>
__device__ void multiply(Tile<T, WIDTH, OWNED> owned, Tile<T, WIDTH, ROWS> streamed, float (&products)[ROWS / 8][4]) {
#pragma unroll
    for (int column = 0; column < WIDTH; column += 16) {
        unsigned int a[4], b[4];
        owned.square(a, first_of_warp(), column);
#pragma unroll
        for (int row = 0; row < ROWS; row += 16) {
            streamed.square(b, row, column);
            tensor_core<T>(products[row / 8], a, {b[0], b[2]});
            tensor_core<T>(products[row / 8 + 1], a, {b[1], b[3]});
        }
    }
}

// sums += factors (16 x ROWS) times the streamed rows.
template <typename T, int WIDTH, int ROWS>
__device__ void add_products(const float (&factors)[ROWS / 8][4], Tile<T, WIDTH, ROWS> streamed,
                             float (&sums)[WIDTH / 8][4]) {
#pragma unroll
    for (int row = 0; row < ROWS; row += 16) {
        unsigned int a[4], b[4];
#pragma unroll
        for (int i = 0; i < 4; ++i) {
            const float *both = factors[row / 8 + i / 2] + i % 2 * 2;
            a[i] = two<T>(both[0], both[1]);
        }
#pragma unroll
        for (int column = 0; column < WIDTH; column += 16) {
            streamed.template square<true>(b, row, column);
            tensor_core<T>(sums[column / 8], a, {b[0], b[1]});
            tensor_core<T>(sums[column / 8 + 1], a, {b[2], b[3]});
        }
    }
}

// sums += this lane's part of the products of a row of `one` and the same row of `other`: rows `group` and `group` + 8.
template <typename T, int WIDTH>
__device__ void multiply_rows(Tile<T, WIDTH, OWNED> one, Tile<T, WIDTH, OWNED> other, float (&sums)[2]) {
#pragma unroll 1
    for (int column = 0; column < WIDTH; column += 16) {
        unsigned int a[4], b[4];
        one.square(a, first_of_warp(), column);
        other.square(b, first_of_warp(), column);
#pragma unroll
        for (int i = 0; i < 8; ++i)
            sums[i / 2 % 2] += one_of<T>(a[i / 2], i % 2) * one_of<T>(b[i / 2], i % 2);
    }
}

// Write the block's sums to rows first, first + 1, ... of a head. They pass through `buffer`, to become packs.
template <typename T, int WIDTH>
__device__ void store(const float (&sums)[WIDTH / 8][4], Tile<T, WIDTH, OWNED> buffer, Rows<T> head, int first) {
    __syncthreads();  // if nothing has streamed past, others may still be loading the buffer
    T *mine = buffer.at(first_of_warp() + group(), pair());
    each<WIDTH>([&](int tile, int n) {
        if (n % 2 == 0)
            *(unsigned int *)(mine + n / 2 * 8 * buffer.ROW + tile * 8) = two<T>(sums[tile][n], sums[tile][n + 1]);
    });
    __syncthreads();
    buffer.save(head, first);
}
