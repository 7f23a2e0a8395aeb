// Single-pass codec kernels: each block stays in the CPU cache while it is processed.
// Magnitudes are compared by their bit patterns, so non-finite values rank highest.

#include <stdint.h>
#include <string.h>

#define BLOCK 65536
#define SAMPLE 1024
#define GROUP 32
#define NEAR (1 << 17)  // as a difference of float bit patterns: less than 2%

static inline int32_t magnitude(float value) {
    int32_t bits;
    memcpy(&bits, &value, 4);
    return bits & 0x7fffffff;
}

static const float nothing[BLOCK];

void quantize(const float *values, const float *error, float *left, int64_t n, int64_t size, float levels,
              float tiny, float *scales, int8_t *steps) {
    for (int64_t at = 0; at < n; at += size) {
        int64_t count = n - at < size ? n - at : size;
        float *restrict rest = left + at;
        int8_t *restrict out = steps + at;
        const float *restrict given = values + at, *restrict kept = error ? error + at : nothing;
        int32_t bits = 0;
        for (int64_t i = 0; i < count; i++) {
            rest[i] = given[i] + kept[i];
            int32_t here = magnitude(rest[i]);
            bits = here > bits ? here : bits;
        }
        float most;
        memcpy(&most, &bits, 4);
        float scale = most > tiny ? most / levels : 0, inverse = most > tiny ? levels / most : 0;
        for (int64_t i = 0; i < count; i++) {
            float whole = (rest[i] * inverse + 12582912.0f) - 12582912.0f;  // 1.5 * 2^23: rounds to even
            out[i] = (int8_t)(int32_t)whole;
            rest[i] -= whole * scale;
        }
        scales[at / size] = scale;
    }
}

// Expand n numbers of 8 or 4 bits, and multiply each `size` of them by one scale.
void dequantize(const int8_t *restrict steps, const float *restrict scales, float *restrict values, int64_t n,
                int64_t size, int64_t bits) {
    for (int64_t at = 0; at < n; at += size) {
        int64_t count = n - at < size ? n - at : size;
        const int8_t *in = steps + at * bits / 8;
        float *out = values + at, scale = *scales++;
        if (bits == 8) {
            for (int64_t i = 0; i < count; i++) out[i] = in[i] * scale;
            continue;
        }
        for (int64_t i = 0; i < count / 2; i++) {
            out[2 * i] = (((in[i] & 15) ^ 8) - 8) * scale;
            out[2 * i + 1] = (in[i] >> 4) * scale;
        }
        if (count % 2) out[count - 1] = (((in[count / 2] & 15) ^ 8) - 8) * scale;
    }
}

// A sort key of magnitude and index. Ties go to the lower index.
static inline int64_t key(float value, int64_t place) {
    return (int64_t)magnitude(value) << 16 | (BLOCK - 1 - place);
}

// Return the k-th largest of n keys, reordering them.
static int64_t greatest(int64_t *x, int64_t n, int64_t k) {
    int64_t low = 0, high = n - 1;
    while (low < high) {
        int64_t pivot = x[low + (high - low) / 2], i = low, j = high;
        while (i <= j) {
            while (x[i] > pivot) i++;
            while (x[j] < pivot) j--;
            if (i <= j) {
                int64_t kept = x[i];
                x[i++] = x[j];
                x[j--] = kept;
            }
        }
        if (k - 1 <= j)
            high = j;
        else if (k - 1 >= i)
            low = i;
        else
            break;
    }
    return x[k - 1];
}

// Add the error to a block, and collect the keys with a magnitude of at least `least`, in order.
static int64_t reaching(const float *restrict values, const float *restrict error, float *restrict left, int64_t n,
                        int64_t least, int64_t *restrict keys) {
    int64_t found = 0;
    for (int64_t at = 0, stop; at < n; at = stop) {
        int32_t any = 0;
        stop = n - at < GROUP ? n : at + GROUP;
        if (stop - at == GROUP)
            for (int64_t i = 0; i < GROUP; i++) {
                left[at + i] = values[at + i] + error[at + i];
                any |= magnitude(left[at + i]) >= (int32_t)least;
            }
        else
            for (int64_t i = at; i < stop; i++) any |= magnitude(left[i] = values[i] + error[i]) >= least;
        for (int64_t i = at; any && i < stop; i++) {
            keys[found] = key(left[i], i);
            found += keys[found] >= least << 16;
        }
    }
    return found;
}

// Estimate a block's k-th largest magnitude, erring low.
static int64_t guess(const float *values, const float *error, int64_t n, int64_t k) {
    int64_t sample[SAMPLE], rank = k * SAMPLE / n + k * SAMPLE / n / 4 + 8;
    if (n < 4 * SAMPLE || rank > SAMPLE) return 0;
    for (int64_t i = 0; i < SAMPLE; i++) sample[i] = key(values[i * n / SAMPLE] + error[i * n / SAMPLE], 0);
    return greatest(sample, SAMPLE, rank) >> 16;
}

// Select the k largest magnitudes of each block. Try the previous block's threshold first, then one from a sample,
// and finally consider all elements.
void top(const float *values, const float *error, float *left, int64_t n, int64_t k, int64_t k_of_rest, float *top,
         uint16_t *places) {
    int64_t keys[BLOCK], ordered[BLOCK], last = 0;
    for (int64_t at = 0; at < n; at += BLOCK) {
        int64_t count = n - at < BLOCK ? n - at : BLOCK, kept = count < BLOCK ? k_of_rest : k, found = 0;
        const float *given = values + at, *before = error ? error + at : nothing;
        float *rest = left + at;
        if (last > NEAR) found = reaching(given, before, rest, count, last - NEAR, keys);
        if (found < kept) found = reaching(given, before, rest, count, guess(given, before, count, kept), keys);
        if (found < kept) found = reaching(given, before, rest, count, 0, keys);
        memcpy(ordered, keys, found * sizeof(int64_t));
        int64_t least = greatest(ordered, found, kept);
        last = least >> 16;
        for (int64_t i = 0; i < found; i++)
            if (keys[i] >= least) {
                int64_t place = BLOCK - 1 - (keys[i] & (BLOCK - 1));
                *top++ = rest[place];
                *places++ = (uint16_t)place;
                rest[place] = 0;
            }
    }
}
