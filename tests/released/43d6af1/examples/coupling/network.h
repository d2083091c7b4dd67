/* A network in an ONNX file, with one input and one output of float32. Any error ends the MPI job. */
#include <stdint.h>

typedef struct Network Network;

Network *network_open(const char *path);

/* Compute `y` for `x`. Each has a row for each sample, and a shape of so many `axes`. */
void network_run(Network *network, float *x, const int64_t *x_shape, float *y, const int64_t *y_shape, int axes);

void network_close(Network *network);
