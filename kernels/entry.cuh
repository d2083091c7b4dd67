// ENTRY(name) begins the definition of a kernel; ENTRY(name, __launch_bounds__(...)) that of one with such bounds.
//
// A file has its kernels for all types and widths, and a run needs few of them. If the compiler is told
// `-DSOME -DWANTED_name=,`, all but the wanted kernels become templates, which nobody instantiates.

#ifdef SOME
#define THIRD_OF(first, second, third, ...) third
#define THIRD(...) THIRD_OF(__VA_ARGS__)
#define LINKAGE(name) THIRD(WANTED_##name, extern "C", template <int>, )  // a wanted one's comma adds an argument
#else
#define LINKAGE(name) extern "C"
#endif

#define ENTRY(name, ...) LINKAGE(name) __global__ void __VA_ARGS__ name
