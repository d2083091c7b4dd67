/* network.h by the C interface of ONNX Runtime. */
#include "network.h"

#include <mpi.h>
#include <onnxruntime_c_api.h>
#include <stdio.h>
#include <stdlib.h>

struct Network {
    OrtEnv *environment;
    OrtSession *session;
    OrtMemoryInfo *memory;
};

static const OrtApi *ort;

static void check(OrtStatus *status) {
    if (!status) return;
    fprintf(stderr, "ONNX Runtime: %s\n", ort->GetErrorMessage(status));
    MPI_Abort(MPI_COMM_WORLD, 1);
}

Network *network_open(const char *path) {
    ort = OrtGetApiBase()->GetApi(ORT_API_VERSION);
    Network *network = malloc(sizeof *network);
    if (!ort || !network) MPI_Abort(MPI_COMM_WORLD, 1);
    OrtSessionOptions *options;
    check(ort->CreateEnv(ORT_LOGGING_LEVEL_ERROR, "simulation", &network->environment));
    check(ort->CreateSessionOptions(&options));
    check(ort->SetIntraOpNumThreads(options, 1)); /* else each rank starts a thread for every core of its node */
    check(ort->CreateSession(network->environment, path, options, &network->session));
    check(ort->CreateCpuMemoryInfo(OrtArenaAllocator, OrtMemTypeDefault, &network->memory));
    ort->ReleaseSessionOptions(options);
    return network;
}

/* Return a tensor that is the caller's array, not a copy. */
static OrtValue *tensor(Network *network, float *numbers, const int64_t *shape, int axes) {
    size_t bytes = sizeof(float);
    for (int axis = 0; axis < axes; axis++) bytes *= shape[axis];
    OrtValue *value;
    check(ort->CreateTensorWithDataAsOrtValue(network->memory, numbers, bytes, shape, axes,
                                              ONNX_TENSOR_ELEMENT_DATA_TYPE_FLOAT, &value));
    return value;
}

void network_run(Network *network, float *x, const int64_t *x_shape, float *y, const int64_t *y_shape, int axes) {
    const char *input_name = "input", *output_name = "output";
    OrtValue *input = tensor(network, x, x_shape, axes), *output = tensor(network, y, y_shape, axes);
    check(ort->Run(network->session, NULL, &input_name, (const OrtValue *const *)&input, 1, &output_name, 1, &output));
    ort->ReleaseValue(input);
    ort->ReleaseValue(output);
}

void network_close(Network *network) {
    ort->ReleaseMemoryInfo(network->memory);
    ort->ReleaseSession(network->session);
    ort->ReleaseEnv(network->environment);
    free(network);
}
