// Prints the ns of a signal, of `rsqrtps`, and of the x87's functions.
#include <math.h>
#include <signal.h>
#include <stdio.h>
#include <time.h>
#include <xmmintrin.h>

static double now_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1e9 + now.tv_nsec;
}

#define MEASURE(rounds, statement)                   \
    do {                                             \
        double start = now_ns();                     \
        for (int round = 0; round < rounds; round++) \
            statement;                               \
        printf("%f\n", (now_ns() - start) / rounds); \
    } while (0)

static void on_signal(int number) {}

int main(void) {
    volatile __m128 vector = _mm_set1_ps(3), root;
    volatile long double operand = 1.3, result;
    signal(SIGUSR1, on_signal);
    MEASURE(20000, raise(SIGUSR1));
    MEASURE(10000000, root = _mm_rsqrt_ps(vector));
    MEASURE(500000, result = expl(operand));
    MEASURE(50000, result = logl(operand));
    MEASURE(50000, result = powl(7.3, operand));
    MEASURE(50000, result = atanl(operand));
}
