// Compares storage/crc32c.c with RocksDB's own checksum. A difference would make the stores of other builds look corrupt.

#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>

#define EXTEND "_ZN7rocksdb6crc32c6ExtendEjPKcm"

// The first is what RocksDB's other files call.
uint32_t linked(uint32_t crc, const char *bytes, size_t size) __asm__(EXTEND);
uint32_t original(uint32_t crc, const char *bytes, size_t size) __asm__("__real_" EXTEND);

int main(void) {
  static char bytes[70000];
  for (size_t at = 0; at < sizeof bytes; at++) {
    bytes[at] = (char)rand();
  }
  uint32_t crc = 0;
  for (size_t offset = 0; offset < 16; offset++) {
    for (size_t size = 0; offset + size <= sizeof bytes; size += size < 300 ? 1 : 997) {
      uint32_t expected = original(crc, bytes + offset, size);
      crc = linked(crc, bytes + offset, size);
      if (crc != expected) {
        fprintf(stderr, "%zu bytes at offset %zu: %08x instead of %08x\n", size, offset, crc, expected);
        return 1;
      }
    }
  }
  printf("%08x\n", linked(0, "123456789", 9));
  return 0;
}
