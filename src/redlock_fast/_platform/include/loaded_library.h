/* Finds functions in a shared library that the process has loaded, or in those that it depends on.
 * On systems where that has not been tested, it finds none. */
#ifdef __linux__
#include <dlfcn.h>
#define rl_loaded_library(path) dlopen(path, RTLD_LAZY | RTLD_NOLOAD)
#define rl_symbol dlsym
#else
#define rl_loaded_library(path) NULL
#define rl_symbol(library, name) NULL
#endif
