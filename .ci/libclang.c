/* Uses libclang as bindgen does: loads the library, and parses a header with it. `.ci/setup` compiles and runs this.
 *
 *   libclang LIBRARY CLANG_ARGUMENT...
 *
 * The declarations are those of clang-c/Index.h, which the build does not need and which may not be installed.
 */
#include <dlfcn.h>
#include <stdio.h>
#include <stdlib.h>

enum { DISPLAY_DIAGNOSTICS = 1, SEVERITY_ERROR = 3 };

static void *found_or_exit(void *address) {
  if (address == NULL) {
    fprintf(stderr, "%s\n", dlerror());
    exit(1);
  }
  return address;
}

int main(int argc, char **argv) {
  void *library = found_or_exit(dlopen(argv[1], RTLD_LAZY));
  void *(*create_index)(int, int) = found_or_exit(dlsym(library, "clang_createIndex"));
  void *(*parse)(void *, const char *, char **, int, void *, unsigned, unsigned) =
      found_or_exit(dlsym(library, "clang_parseTranslationUnit"));
  unsigned (*count_diagnostics)(void *) = found_or_exit(dlsym(library, "clang_getNumDiagnostics"));
  void *(*diagnostic)(void *, unsigned) = found_or_exit(dlsym(library, "clang_getDiagnostic"));
  int (*severity)(void *) = found_or_exit(dlsym(library, "clang_getDiagnosticSeverity"));

  void *unit = parse(create_index(0, DISPLAY_DIAGNOSTICS), NULL, argv + 2, argc - 2, NULL, 0, 0);
  if (unit == NULL) {
    fprintf(stderr, "libclang cannot parse a header\n");
    return 1;
  }

  for (unsigned index = 0; index < count_diagnostics(unit); index++) {
    if (severity(diagnostic(unit, index)) >= SEVERITY_ERROR) {
      return 1;
    }
  }
  return 0;
}
