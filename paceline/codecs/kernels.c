// Single-pass codec kernels: each block stays in the CPU cache while it is processed.
// Magnitudes are compared by their bit patterns, so non-finite values rank highest.

#include <stdint.h>
#include <string.h>

#define BLOCK 65536
#define SAMPLE 1024
#define GROUP 32
#define MAX_SIZE 1024  // of the values that share a scale
#define TWO_BIT_SIZE 128
#define TWO_BIT_ROUNDS 2
#define NEAR (1 << 17)  // as a difference of float bit patterns: less than 2%

static inline int32_t magnitude(float value) {
    int32_t bits;
    memcpy(&bits, &value, 4);
    return bits & 0x7fffffff;
}

static const float nothing[BLOCK];

// Copy `count` values with their error into a block on the stack, after which `values` may be overwritten.
static inline void load(const float *values, const float *error, int64_t count, float *restrict block) {
    for (int64_t i = 0; i < count; i++) block[i] = values[i] + error[i];
}

// Round each `size` values to integers of 16, 8 or 4 bits with one scale. `left` may be `values` itself.
void quantize(const float *values, const float *error, float *left, int64_t n, int64_t size, int64_t bits,
              float levels, float tiny, float *scales, int8_t *packed) {
    float block[MAX_SIZE];
    int32_t steps[MAX_SIZE + 1];
    for (int64_t at = 0; at < n; at += size) {
        int64_t count = n - at < size ? n - at : size;
        load(values + at, error ? error + at : nothing, count, block);
        int32_t largest = 0;
        for (int64_t i = 0; i < count; i++) {
            int32_t here = magnitude(block[i]);
            largest = here > largest ? here : largest;
        }
        float most;
        memcpy(&most, &largest, 4);
        // A NaN fails these comparisons, and so becomes the scale.
        float scale = most <= tiny ? 0 : most / levels;
        float inverse = most <= tiny ? 0 : levels / most;
        float *restrict rest = left + at;
        for (int64_t i = 0; i < count; i++) {
            float whole = (block[i] * inverse + 12582912.0f) - 12582912.0f;  // 1.5 * 2^23: rounds to even
            steps[i] = (int32_t)whole;
            rest[i] = block[i] - whole * scale;
        }
        *scales++ = scale;
        steps[count] = 0;
        int8_t *restrict out = packed + at * bits / 8;
        if (bits == 16)
            for (int64_t i = 0; i < count; i++) ((int16_t *)out)[i] = (int16_t)steps[i];
        else if (bits == 8)
            for (int64_t i = 0; i < count; i++) out[i] = (int8_t)steps[i];
        else
            for (int64_t i = 0; i < (count + 1) / 2; i++)
                out[i] = (int8_t)((steps[2 * i] & 15) | (steps[2 * i + 1] & 15) << 4);
    }
}

// Expand n numbers of 16, 8 or 4 bits, and multiply each `size` of them by one scale.
static void expand(const int8_t *restrict steps, const float *restrict scales, float *restrict values, int64_t n,
                   int64_t size, int64_t bits) {
    for (int64_t at = 0; at < n; at += size) {
        int64_t count = n - at < size ? n - at : size;
        const int8_t *in = steps + at * bits / 8;
        float *out = values + at, scale = *scales++;
        if (bits == 16) {
            for (int64_t i = 0; i < count; i++) out[i] = ((const int16_t *)in)[i] * scale;
            continue;
        }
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

// A vector of floats, with which sums are vectorized although the compiler may not reorder them.
typedef float Floats __attribute__((vector_size(32), aligned(4)));
typedef int32_t Masks __attribute__((vector_size(32), aligned(4)));
#define LANES 8

static inline float total_of(Floats v) { return ((v[0] + v[4]) + (v[2] + v[6])) + ((v[1] + v[5]) + (v[3] + v[7])); }

// Round to the nearest bfloat16, and return its 16 bits.
static inline uint16_t to_bfloat16(float value) {
    uint32_t bits;
    memcpy(&bits, &value, 4);
    return value != value ? 0x7fc0 : (uint16_t)((bits + 0x7fff + (bits >> 16 & 1)) >> 16);
}

static inline float from_bfloat16(uint16_t half) {
    uint32_t bits = (uint32_t)half << 16;
    float value;
    memcpy(&value, &bits, 4);
    return value;
}

// Find the two magnitudes of a block, as `Int2.magnitudes` does. Zeros fill the `sizes` of a short block.
static inline void two_means(const float *sizes, int64_t count, float *low, float *high) {
    const Floats *vectors = (const Floats *)sizes;
    Floats squares = {0};
    for (int i = 0; i < TWO_BIT_SIZE / LANES; i++) squares += vectors[i] * vectors[i];
    float threshold = __builtin_sqrtf(total_of(squares) / count);
    for (int round = 0; round < TWO_BIT_ROUNDS; round++) {
        Floats below = {0}, above = {0};
        Masks counts = {0};
        for (int i = 0; i < TWO_BIT_SIZE / LANES; i++) {
            Masks is_above = vectors[i] > threshold;
            above += (Floats)((Masks)vectors[i] & is_above);
            below += (Floats)((Masks)vectors[i] & ~is_above);
            counts -= is_above;
        }
        float large = total_of(__builtin_convertvector(counts, Floats));
        *low = total_of(below) / (count - large > 1 ? count - large : 1);
        *high = large ? total_of(above) / large : *low;
        threshold = (*low + *high) / 2;
    }
}

// Round each value to its sign and one of its block's two magnitudes. `left` may be `values` itself.
void quantize_two_bits(const float *values, const float *error, float *left, int64_t n, float tiny,
                       uint16_t *magnitudes, uint8_t *packed) {
    float block[TWO_BIT_SIZE], sizes[TWO_BIT_SIZE];
    uint8_t codes[TWO_BIT_SIZE];
    uint32_t words[TWO_BIT_SIZE / 4];
    for (int64_t at = 0; at < n; at += TWO_BIT_SIZE) {
        int64_t count = n - at < TWO_BIT_SIZE ? n - at : TWO_BIT_SIZE;
        if (count < TWO_BIT_SIZE) memset(block, 0, sizeof block);
        load(values + at, error ? error + at : nothing, count, block);
        for (int i = 0; i < TWO_BIT_SIZE; i++) sizes[i] = __builtin_fabsf(block[i]);
        float low, high;
        two_means(sizes, count, &low, &high);
        low = from_bfloat16(*magnitudes++ = to_bfloat16(low <= tiny ? 0 : low));
        high = from_bfloat16(*magnitudes++ = to_bfloat16(high <= tiny ? 0 : high));
        float threshold = (low + high) / 2;
        for (int i = 0; i < TWO_BIT_SIZE; i++) {
            int32_t is_high = sizes[i] > threshold, is_negative = block[i] < 0;
            float size = is_high ? high : low;
            codes[i] = (uint8_t)(is_high | is_negative << 1);
            block[i] -= is_negative ? -size : size;
        }
        memcpy(left + at, block, count * sizeof(float));
        memcpy(words, codes, sizeof words);
        uint8_t *restrict out = packed + at / 4;
        for (int64_t i = 0; i < (count + 3) / 4; i++)
            out[i] = (uint8_t)(words[i] | words[i] >> 6 | words[i] >> 12 | words[i] >> 18);
    }
}

static void expand_two_bits(const uint8_t *restrict packed, const uint16_t *restrict magnitudes,
                            float *restrict values, int64_t n) {
    uint8_t codes[TWO_BIT_SIZE];
    uint32_t words[TWO_BIT_SIZE / 4] = {0};
    for (int64_t at = 0; at < n; at += TWO_BIT_SIZE) {
        int64_t count = n - at < TWO_BIT_SIZE ? n - at : TWO_BIT_SIZE;
        float low = from_bfloat16(*magnitudes++);
        float high = from_bfloat16(*magnitudes++);
        for (int64_t i = 0; i < (count + 3) / 4; i++) {
            uint32_t byte = packed[at / 4 + i];
            words[i] = byte | byte << 6 | byte << 12 | byte << 18;
        }
        memcpy(codes, words, sizeof codes);
        for (int64_t i = 0; i < count; i++) {
            float size = codes[i] & 1 ? high : low;
            values[at + i] = codes[i] & 2 ? -size : size;
        }
    }
}

// Decode the output of `quantize`, or with 2 bits that of `quantize_two_bits`.
void dequantize(const void *packed, const void *scales, float *values, int64_t n, int64_t size, int64_t bits) {
    if (bits == 2)
        expand_two_bits(packed, scales, values, n);
    else
        expand(packed, scales, values, n, size, bits);
}

// The terms of a gradient sum pass through a buffer of this many values, which stays in the CPU's first cache.
#define PIECE 2048

static inline int64_t filled(int64_t count, int64_t size) { return (count + size - 1) / size * size; }

// Compress `count` tensors of float32 or bfloat16 with their residuals, each of which may be NULL, in one pass over the
// memory. Every tensor fills its last block with zeros, also in `left`, which receives the new residuals.
void encode_terms(const void **terms, const uint16_t **residuals, const int64_t *lengths, int64_t count,
                  int64_t is_bfloat16, int64_t size, int64_t bits, float levels, float tiny, float *scales,
                  int8_t *packed, uint16_t *restrict left) {
    float piece[PIECE];
    for (int64_t tensor = 0; tensor < count; tensor++)
        for (int64_t at = 0; at < lengths[tensor]; at += PIECE) {
            int64_t n = lengths[tensor] - at < PIECE ? lengths[tensor] - at : PIECE, padded = filled(n, size);
            if (is_bfloat16)
                for (int64_t i = 0; i < n; i++) piece[i] = from_bfloat16(((const uint16_t *)terms[tensor])[at + i]);
            else
                memcpy(piece, (const float *)terms[tensor] + at, n * sizeof(float));
            const uint16_t *residual = residuals[tensor];
            if (residual)
                for (int64_t i = 0; i < n; i++) piece[i] += from_bfloat16(residual[at + i]);
            memset(piece + n, 0, (padded - n) * sizeof(float));
            if (bits == 2)
                quantize_two_bits(piece, NULL, piece, padded, tiny, (uint16_t *)scales, (uint8_t *)packed);
            else
                quantize(piece, NULL, piece, padded, size, bits, levels, tiny, scales, packed);
            for (int64_t i = 0; i < padded; i++) left[i] = magnitude(piece[i]) < 0x7f800000 ? to_bfloat16(piece[i]) : 0;
            scales += padded / size;
            packed += padded * bits / 8;
            left += padded;
        }
}

// Overwrite tensors with the decoded values of `encode_terms`.
void decode_terms(void **terms, const int64_t *lengths, int64_t count, int64_t is_bfloat16, int64_t size, int64_t bits,
                  const float *scales, const int8_t *packed) {
    float piece[PIECE];
    for (int64_t tensor = 0; tensor < count; tensor++)
        for (int64_t at = 0; at < lengths[tensor]; at += PIECE) {
            int64_t n = lengths[tensor] - at < PIECE ? lengths[tensor] - at : PIECE, padded = filled(n, size);
            dequantize(packed, scales, is_bfloat16 ? piece : (float *)terms[tensor] + at, n, size, bits);
            uint16_t *restrict halves = (uint16_t *)terms[tensor] + at;
            if (is_bfloat16)
                for (int64_t i = 0; i < n; i++) halves[i] = to_bfloat16(piece[i]);
            scales += padded / size;
            packed += padded * bits / 8;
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
