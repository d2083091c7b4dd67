/* The instructions that bfloat16_tiles.c uses, each as the processor has it and in plain C.

   The tests define PLAIN_INSTRUCTIONS, to run the tiles on any processor. They also compare both forms bit by bit,
   where the processor has the instruction. The definitions follow Intel's manual, volume 2: sums are rounded to
   nearest, and subnormal numbers count as 0, whatever the process's own mode is. */

typedef uint16_t Run __attribute__((vector_size(64))); /* 32 numbers of bfloat16 */

/* The operand of LDTILECFG. */
typedef struct {
    uint8_t palette, start, reserved[14];
    uint16_t bytes[16];
    uint8_t rows[16];
} TileShapes;

#ifndef PLAIN_INSTRUCTIONS

INLINE Run load_halves(Run others, uint32_t mask, const uint16_t *from) {
    return (Run)_mm512_mask_loadu_epi16((__m512i)others, mask, from);
}

INLINE void store_halves(uint16_t *to, uint32_t mask, Run run) { _mm512_mask_storeu_epi16(to, mask, (__m512i)run); }

INLINE Vector load_floats(Vector others, uint16_t mask, const float *from) {
    return _mm512_mask_loadu_ps(others, mask, from);
}

INLINE Run round_floats(Vector first, Vector second) { return (Run)_mm512_cvtne2ps_pbh(second, first); }

INLINE Vector add_pair_products(Vector sum, Words a, Words b) {
    __asm__("vdpbf16ps %2, %1, %0" : "+v"(sum) : "v"(a), "v"(b));
    return sum;
}

INLINE void shape_tiles(const TileShapes *shapes) { __asm__ volatile("ldtilecfg %0" ::"m"(*shapes)); }

#define RELEASE_TILES _tile_release
#define ZERO_TILE _tile_zero
#define LOAD_TILE _tile_loadd
#define STREAM_TILE _tile_stream_loadd
#define STORE_TILE _tile_stored
#define MULTIPLY_TILES _tile_dpbf16ps

#else

/* VMOVDQU16 with a mask: it touches only the numbers that the mask names. */
static Run load_halves(Run others, uint32_t mask, const uint16_t *from) {
    for (int i = 0; i < 32; i++)
        if (mask >> i & 1) others[i] = from[i];
    return others;
}

static void store_halves(uint16_t *to, uint32_t mask, Run run) {
    for (int i = 0; i < 32; i++)
        if (mask >> i & 1) to[i] = run[i];
}

/* VMOVUPS with a mask. */
static Vector load_floats(Vector others, uint16_t mask, const float *from) {
    for (int i = 0; i < 16; i++)
        if (mask >> i & 1) others[i] = from[i];
    return others;
}

INLINE float flushed(float x) { return fabsf(x) < FLT_MIN ? copysignf(0, x) : x; }

/* VCVTNE2PS2BF16. */
static Run round_floats(Vector first, Vector second) {
    Run rounded = {0};
    for (int i = 0; i < 32; i++) {
        float x = flushed(i < 16 ? first[i] : second[i - 16]);
        uint32_t bits = bits_of(x);
        rounded[i] = isnan(x) ? bits >> 16 | 0x40 : (bits + 0x7FFF + (bits >> 16 & 1)) >> 16;
    }
    return rounded;
}

/* Return sum + a b with one rounding, for the numbers in the upper halves of two words. float64 has the product
   exactly, and more than twice the digits of float32, so rounding to it first changes nothing. */
INLINE float add_product(float sum, uint32_t a, uint32_t b) {
    return flushed(flushed(sum) + (double)flushed(float_of(a & 0xFFFF0000u)) * flushed(float_of(b & 0xFFFF0000u)));
}

/* VDPBF16PS. */
static Vector add_pair_products(Vector sum, Words a, Words b) {
    for (int i = 0; i < 16; i++) sum[i] = add_product(add_product(sum[i], a[i], b[i]), a[i] << 16, b[i] << 16);
    return sum;
}

/* The eight tiles of a thread. They have 16 rows of 64 bytes; to use them without that shape ends the process. */
static _Thread_local uint32_t tile_registers[8][16][16];
static _Thread_local bool tiles_have_shapes;

static uint32_t (*tile_register(int number))[16] {
    if (!tiles_have_shapes) abort();
    return tile_registers[number];
}

/* LDTILECFG, and TILERELEASE. */
static void shape_tiles(const TileShapes *shapes) {
    tiles_have_shapes = shapes->palette == 1 && shapes->start == 0;
    for (int i = 0; i < 16; i++)
        tiles_have_shapes &= shapes->rows[i] == (i < 8 ? 16 : 0) && shapes->bytes[i] == (i < 8 ? 64 : 0);
    memset(tile_registers, 0, sizeof tile_registers);
}

#define RELEASE_TILES() (tiles_have_shapes = false)

/* TILEZERO, TILELOADD, TILELOADDT1 and TILESTORED. Strides count bytes. */
#define ZERO_TILE(tile) memset(tile_register(tile), 0, sizeof *tile_registers)
#define STREAM_TILE LOAD_TILE

static void LOAD_TILE(int tile, const void *from, Size stride) {
    for (int row = 0; row < 16; row++) memcpy(tile_register(tile)[row], (const char *)from + row * stride, 64);
}

static void STORE_TILE(int tile, void *to, Size stride) {
    for (int row = 0; row < 16; row++) memcpy((char *)to + row * stride, tile_register(tile)[row], 64);
}

/* TDPBF16PS: it sums the products of the even numbers and those of the odd ones apart, and then adds both to c. */
static void MULTIPLY_TILES(int sums, int left, int right) {
    uint32_t(*c)[16] = tile_register(sums), (*a)[16] = tile_register(left), (*b)[16] = tile_register(right);
    for (int i = 0; i < 16; i++) {
        float even[16] = {0}, odd[16] = {0};
        for (int k = 0; k < 16; k++)
            for (int j = 0; j < 16; j++) {
                even[j] = add_product(even[j], a[i][k] << 16, b[k][j] << 16);
                odd[j] = add_product(odd[j], a[i][k], b[k][j]);
            }
        for (int j = 0; j < 16; j++) c[i][j] = bits_of(flushed(flushed(float_of(c[i][j])) + flushed(even[j] + odd[j])));
    }
}

#endif
