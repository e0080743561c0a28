"""Result records, configuration files and run folders."""
