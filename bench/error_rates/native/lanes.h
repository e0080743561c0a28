/* Arithmetic on one value per learning rate, with the vector extensions of GCC and Clang. */
#pragma once
#include <math.h>

enum { N_LANES = 8 };
typedef float Lanes __attribute__((vector_size(4 * N_LANES)));
typedef int IntLanes __attribute__((vector_size(4 * N_LANES)));

static inline Lanes broadcast(float value) { return (Lanes){0} + value; }

static inline Lanes where(IntLanes mask, Lanes a, Lanes b) {
    return (Lanes)((mask & (IntLanes)a) | (~mask & (IntLanes)b));
}

static inline Lanes minimum(Lanes a, Lanes b) { return where(a < b, a, b); }

static inline Lanes maximum(Lanes a, Lanes b) { return where(a > b, a, b); }

/* Return exp(x) for x <= 0, as a power of two times a Taylor polynomial. */
static inline Lanes exp_negative(Lanes x) {
    Lanes log2 = maximum(x, broadcast(-40)) * 1.44269504f;
    IntLanes exponent = __builtin_convertvector(log2 - .5f, IntLanes);
    Lanes r = (log2 - __builtin_convertvector(exponent, Lanes)) * .69314718f;
    Lanes series = 1 + r * (1 + r * (.5f + r * (1.f / 6 + r * (1.f / 24 + r * (1.f / 120)))));
    return series * (Lanes)((exponent + 127) << 23);
}

/* Return ln(x) for x >= 1, from its exponent and the artanh series of its mantissa. */
static inline Lanes logarithm(Lanes x) {
    Lanes exponent = __builtin_convertvector(((IntLanes)x >> 23) - 127, Lanes);
    Lanes mantissa = (Lanes)(((IntLanes)x & 0x7fffff) | 0x3f800000);
    Lanes s = (mantissa - 1) / (mantissa + 1), q = s * s;
    return exponent * .69314718f + 2 * s * (1 + q * (1.f / 3 + q * (.2f + q * (1.f / 7 + q / 9))));
}

/* Return the median of `values`, which are sorted in place. */
static Lanes median(Lanes *values, int count) {
    for (int i = 1; i < count; i++)
        for (int j = i; j > 0; j--) {
            Lanes lower = minimum(values[j - 1], values[j]);
            values[j] = maximum(values[j - 1], values[j]);
            values[j - 1] = lower;
        }
    return count % 2 ? values[count / 2] : (values[count / 2] + values[count / 2 - 1]) / 2;
}
