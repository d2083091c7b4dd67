# make ONNXRUNTIME=FOLDER, where that folder has the include/ and lib/ of ONNX Runtime.
ONNXRUNTIME ?= $(CONDA_PREFIX)
HEADERS = $(addprefix -I$(ONNXRUNTIME)/include,/ /onnxruntime /onnxruntime/core/session)
LIBRARY = -L$(ONNXRUNTIME)/lib -Wl,-rpath,$(ONNXRUNTIME)/lib -lonnxruntime

all: rod_c rod_fortran

network.o: network.c network.h
	mpicc -O2 $(HEADERS) -c $< -o $@

rod_c: rod.c network.o
	mpicc -O2 $^ $(LIBRARY) -o $@

rod_fortran: rod.f90 network.o
	mpifort -O2 $^ $(LIBRARY) -o $@
