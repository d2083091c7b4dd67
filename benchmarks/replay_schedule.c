/* Replay the messages of a schedule under SimGrid's smpirun, and print when the last rank is done.
 *
 * usage: replay_schedule FOLDER IN_TURN
 * FOLDER has a file for each rank. A line is a step: the numbers of receives and of sends, then the peer and the bytes
 * of each. If IN_TURN is 1, a rank sends one message at a time.
 */
#include <mpi.h>
#include <stdio.h>
#include <stdlib.h>

enum { MOST_BYTES = 1 << 22, MOST_MESSAGES = 1024 };

int main(int argc, char **argv) {
    MPI_Init(&argc, &argv);
    int rank, receives, sends, peer, bytes, in_turn = atoi(argv[2]);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    char path[4096];
    snprintf(path, sizeof path, "%s/%d", argv[1], rank);
    FILE *steps = fopen(path, "r");
    char *data = SMPI_SHARED_MALLOC(MOST_BYTES);
    MPI_Request requests[MOST_MESSAGES];
    while (fscanf(steps, "%d %d", &receives, &sends) == 2) {
        for (int i = 0; i < receives + sends; i++) {
            if (i >= MOST_MESSAGES || fscanf(steps, "%d %d", &peer, &bytes) != 2 || bytes > MOST_BYTES) abort();
            if (i < receives) {
                MPI_Irecv(data, bytes, MPI_BYTE, peer, 0, MPI_COMM_WORLD, &requests[i]);
            } else {
                MPI_Issend(data, bytes, MPI_BYTE, peer, 0, MPI_COMM_WORLD, &requests[i]);
                if (in_turn) MPI_Wait(&requests[i], MPI_STATUS_IGNORE);
            }
        }
        MPI_Waitall(receives + sends, requests, MPI_STATUSES_IGNORE);
    }
    printf("done %.12e\n", MPI_Wtime());
    fclose(steps);
    SMPI_SHARED_FREE(data);
    MPI_Finalize();
    return 0;
}
