! The simulation of rod.c in Fortran: mpirun -n 3 ./rod_fortran closure.onnx
!
! Fortran's first index is the last of ONNX: inputs(2, cells) has the shape (cells, 2) there.
program rod
  use, intrinsic :: iso_c_binding
  use mpi_f08
  implicit none

  interface
    type(c_ptr) function network_open(path) bind(c)
      import
      character(kind=c_char), intent(in) :: path(*)
    end function

    subroutine network_run(network, x, x_shape, y, y_shape, axes) bind(c)
      import
      type(c_ptr), value :: network
      real(c_float), intent(in) :: x(*)
      real(c_float), intent(out) :: y(*)
      integer(c_int64_t), intent(in) :: x_shape(*), y_shape(*)
      integer(c_int), value :: axes
    end subroutine

    subroutine network_close(network) bind(c)
      import
      type(c_ptr), value :: network
    end subroutine
  end interface

  integer, parameter :: cells = 8, steps = 200
  integer :: rank, ranks, left, right, step, i
  real(c_float) :: u(cells + 1), flux(0:cells), inputs(2, cells), conductivity(cells)
  character(4096) :: path = "closure.onnx"
  type(c_ptr) :: closure

  call MPI_Init()
  call MPI_Comm_rank(MPI_COMM_WORLD, rank)
  call MPI_Comm_size(MPI_COMM_WORLD, ranks)
  left = modulo(rank - 1, ranks)
  right = modulo(rank + 1, ranks)
  if (command_argument_count() > 0) call get_command_argument(1, path)
  closure = network_open(trim(path) // c_null_char)

  u = 300
  if (rank == 0) u(:cells) = [(300 + 30 * min(i, cells - i), i = 0, cells - 1)]
  do step = 1, steps
    call MPI_Sendrecv(u(1), 1, MPI_REAL, left, 0, u(cells + 1), 1, MPI_REAL, right, 0, MPI_COMM_WORLD, MPI_STATUS_IGNORE)
    inputs(1, :) = u(:cells)
    inputs(2, :) = u(2:) - u(:cells)
    call network_run(closure, inputs, int([cells, 2], c_int64_t), conductivity, int([cells, 1], c_int64_t), 2)
    flux(1:) = conductivity * inputs(2, :)
    call MPI_Sendrecv(flux(cells), 1, MPI_REAL, right, 1, flux(0), 1, MPI_REAL, left, 1, MPI_COMM_WORLD, MPI_STATUS_IGNORE)
    u(:cells) = u(:cells) + (flux(1:) - flux(:cells - 1))
  end do
  print "(i0, 3es17.8)", (rank * cells + i - 1, inputs(:, i), conductivity(i), i = 1, cells)

  call network_close(closure)
  call MPI_Finalize()
end program
