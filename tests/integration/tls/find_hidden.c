/* For each name on its input, looks that function up in its own image, and prints the outcome. */
#define _GNU_SOURCE
#include <stdio.h>

#include "hidden_functions.h"

#define HIDDEN __attribute__((visibility("hidden")))

HIDDEN int known(void) { return 1; }
HIDDEN int wanted(void) { return 2; }
HIDDEN int other(void) { return 3; }
HIDDEN int variable = 4;

int main(void)
{
    rl_image image;
    rl_symbol_table table;
    char name[100];
    if (!rl_find_image(&image, (void *)known)) return 1;
    while (scanf("%99s", name) == 1) {
        int is_open = rl_open_symbol_table(&table, &image, "known");
        void *found = is_open ? rl_hidden_function(&table, name) : NULL;
        const char *failure = table.may_succeed_later ? "later" : "none";
        puts(found == (void *)wanted ? "wanted" : found ? "another" : failure);
        rl_close_symbol_table(&table);
        fflush(stdout);
    }
    return 0;
}
