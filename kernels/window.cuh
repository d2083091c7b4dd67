// Windows over images, channels last: where the window of a result starts, and which windows see a pixel.
// The host's twin is `Window` in mpitrain/ops/convolution.py; a kernel takes its numbers as WINDOW_NUMBERS, in this order.

enum { ZEROS, PERIODIC, REFLECT };

struct Window {
    int height, width, channels;    // of an image
    int windows_down, windows_across;
    int kernel_down, kernel_across;
    int stride_down, stride_across;
    int padding_down, padding_across;
    int dilation_down, dilation_across;
    int mode_down, mode_across;     // what the padding holds

    __device__ __forceinline__ long long windows() const { return (long long)windows_down * windows_across; }
    __device__ __forceinline__ long long pixels() const { return (long long)height * width; }
    __device__ __forceinline__ int places() const { return kernel_down * kernel_across; }
};

#define WINDOW_NUMBERS                                                                                                 \
    int height, int width, int channels, int windows_down, int windows_across, int kernel_down, int kernel_across,     \
        int stride_down, int stride_across, int padding_down, int padding_across, int dilation_down,                   \
        int dilation_across, int mode_down, int mode_across
#define WINDOW                                                                                                         \
    Window {                                                                                                           \
        height, width, channels, windows_down, windows_across, kernel_down, kernel_across, stride_down, stride_across, \
            padding_down, padding_across, dilation_down, dilation_across, mode_down, mode_across                       \
    }

// One of a batch's windows or pixels: number `index`, where an image has `rows` of `columns`.
struct Place {
    int image, down, across;

    __device__ __forceinline__ Place(unsigned index, unsigned rows, unsigned columns) {
        const unsigned row = index / columns;
        across = index - row * columns;
        image = row / rows;
        down = row - image * rows;
    }

    __device__ __forceinline__ void advance(int rows, int columns) {
        across = across + 1 < columns ? across + 1 : 0;
        down = across ? down : down + 1 < rows ? down + 1 : 0;
        image += !(across | down);
    }
};

// The pixel that a position shows, on an axis of `side` pixels and its padding, or -1 for a zero.
__device__ __forceinline__ int source_of(int position, int side, int mode) {
    if (position >= 0 && position < side)
        return position;
    if (mode == ZEROS)
        return -1;
    const int period = mode == PERIODIC || side == 1 ? side : 2 * side - 2;
    const int rest = position % period, ahead = rest < 0 ? rest + period : rest;
    return ahead < side ? ahead : period - ahead;
}

// The pixel of the batch in place (a, b) of the window `at`, or -1 if that is a padding of zeros.
__device__ __forceinline__ long long pixel_of(const Window &w, const Place &at, int a, int b) {
    const int i = source_of(at.down * w.stride_down - w.padding_down + a * w.dilation_down, w.height, w.mode_down);
    const int j =
        source_of(at.across * w.stride_across - w.padding_across + b * w.dilation_across, w.width, w.mode_across);
    return i < 0 || j < 0 ? -1 : ((long long)at.image * w.height + i) * w.width + j;
}

// The window that has a pixel in its place number `place` along one side, or -1 if there is none.
__device__ __forceinline__ int window_of(int pixel, int place, int stride, int padding, int dilation, int windows) {
    const int start = pixel + padding - place * dilation;
    return start < 0 || start % stride || start / stride >= windows ? -1 : start / stride;
}
