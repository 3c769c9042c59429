/* Finds functions in a shared library that the process has loaded, or in those that it depends on.
 * On systems where that has not been tested, it finds none. */
#ifdef __linux__
#include <dlfcn.h>
#define rl_loaded_library(path) dlopen(path, RTLD_LAZY | RTLD_NOLOAD)
#define rl_symbol dlsym
#define RL_THREAD_LOCAL __thread    /* for the state of that library's callbacks */
#else
#define rl_loaded_library(path) NULL
#define rl_symbol(library, name) NULL
#define RL_THREAD_LOCAL             /* no callback runs, and MinGW would need a further DLL */
#endif
