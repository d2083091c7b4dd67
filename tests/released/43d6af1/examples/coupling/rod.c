/* Heat flows along a ring of cells, whose conductivity a trained network gives: mpirun -n 3 ./rod_c closure.onnx

   Each rank has some cells. At the end it prints for each the network's inputs and its output. */
#include <mpi.h>
#include <stdio.h>

#include "network.h"

enum { CELLS = 8, STEPS = 200 };

int main(int argc, char **argv) {
    int rank, ranks;
    MPI_Init(&argc, &argv);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    MPI_Comm_size(MPI_COMM_WORLD, &ranks);
    int left = (rank + ranks - 1) % ranks, right = (rank + 1) % ranks;
    Network *closure = network_open(argc > 1 ? argv[1] : "closure.onnx");

    float u[CELLS + 1], flux[CELLS + 1], inputs[CELLS][2], conductivity[CELLS];
    for (int i = 0; i < CELLS; i++) u[i] = rank == 0 ? 300 + 30 * (i < CELLS / 2 ? i : CELLS - i) : 300;
    for (int step = 0; step < STEPS; step++) {
        MPI_Sendrecv(u, 1, MPI_FLOAT, left, 0, u + CELLS, 1, MPI_FLOAT, right, 0, MPI_COMM_WORLD, MPI_STATUS_IGNORE);
        for (int i = 0; i < CELLS; i++) {
            inputs[i][0] = u[i];
            inputs[i][1] = u[i + 1] - u[i];
        }
        network_run(closure, inputs[0], (int64_t[]){CELLS, 2}, conductivity, (int64_t[]){CELLS, 1}, 2);
        for (int i = 0; i < CELLS; i++) flux[i + 1] = conductivity[i] * inputs[i][1];
        MPI_Sendrecv(flux + CELLS, 1, MPI_FLOAT, right, 1, flux, 1, MPI_FLOAT, left, 1, MPI_COMM_WORLD,
                     MPI_STATUS_IGNORE);
        for (int i = 0; i < CELLS; i++) u[i] += flux[i + 1] - flux[i];
    }
    for (int i = 0; i < CELLS; i++) {
        printf("%d %.9g %.9g %.9g\n", rank * CELLS + i, inputs[i][0], inputs[i][1], conductivity[i]);
    }

    network_close(closure);
    MPI_Finalize();
}
