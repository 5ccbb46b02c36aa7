// Computes the checksums of RocksDB's write-ahead log with the CPU's instruction, on x86-64 CPUs that have it.
//
// RocksDB itself chooses when it is compiled, and with -msse4.2 the program would crash on virtual machines that hide the
// instruction. So deploy/lib/checksum has the linker send the calls of rocksdb::crc32c::Extend here.

#include <cpuid.h>
#include <nmmintrin.h>
#include <stdbool.h>
#include <stdint.h>
#include <string.h>

uint32_t in_software(uint32_t crc, const char *bytes, size_t size) __asm__("__real_" SYMBOL);
uint32_t extend(uint32_t crc, const char *bytes, size_t size) __asm__("__wrap_" SYMBOL);

static bool has_instruction;

// __builtin_cpu_supports needs the static libgcc, which Rust does not link.
__attribute__((constructor)) static void detect(void) {
  unsigned eax, ebx, ecx, edx;
  has_instruction = __get_cpuid(1, &eax, &ebx, &ecx, &edx) && (ecx & bit_SSE4_2);
}

__attribute__((target("sse4.2"))) static uint32_t in_hardware(uint32_t crc, const char *bytes, size_t size) {
  uint64_t state = ~crc;
#pragma GCC unroll 8
  for (; size >= 8; bytes += 8, size -= 8) {
    uint64_t word;
    memcpy(&word, bytes, 8);
    state = _mm_crc32_u64(state, word);
  }
  for (; size > 0; bytes++, size--) {
    state = _mm_crc32_u8((uint32_t)state, (uint8_t)*bytes);
  }
  return ~(uint32_t)state;
}

uint32_t extend(uint32_t crc, const char *bytes, size_t size) {
  return has_instruction ? in_hardware(crc, bytes, size) : in_software(crc, bytes, size);
}
